"""Find the package versions, which must be equal on all machines."""

from __future__ import annotations

import hashlib
from importlib import metadata
from pathlib import Path

_PACKAGE = Path(__file__).resolve().parents[1]


def compute_files_checksum(*paths: Path) -> str:
    """Return a short digest of text files, whatever their line endings."""
    total = hashlib.sha256()
    for path in paths:
        total.update(path.read_bytes().replace(b"\r\n", b"\n"))
    return total.hexdigest()[:8]


def get_package_versions() -> dict[str, str]:
    """Return the versions of hf-decentral, torch, transformers and accelerate, by package name.

    hf-decentral's includes a checksum of its code, since commits can share a version number.
    """
    versions = {name: _find_version(name) for name in ("hf-decentral", "torch", "transformers", "accelerate")}
    bundled = (_PACKAGE / "_scripts", _PACKAGE / "_docs")  # only a wheel has these
    sources = [path for path in sorted(_PACKAGE.rglob("*.py")) if not any(map(path.is_relative_to, bundled))]
    versions["hf-decentral"] += f" (code {compute_files_checksum(*sources)})"
    return versions


def _find_version(package: str) -> str:
    try:
        return metadata.version(package).partition("+")[0]  # +cu128 and the like name a build
    except metadata.PackageNotFoundError:
        return "unknown"

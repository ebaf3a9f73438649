"""Find the package versions, which must be equal on all machines."""

from __future__ import annotations

import hashlib
from importlib import metadata
from pathlib import Path

from hf_decentral import __version__

PACKAGE = "hf-decentral"
TORCH_FAMILY = ("torch", "torchvision", "torchaudio")
"""The packages that must be of one build."""
_LIBRARIES = ("peft", "trl", "datasets", "tokenizers", "bitsandbytes", "torchft")
_PACKAGE = Path(__file__).resolve().parents[1]


def compute_text_checksum(text: bytes) -> str:
    """Return a short digest of a text, whatever its line endings."""
    return hashlib.sha256(text.replace(b"\r\n", b"\n")).hexdigest()[:8]


def compute_files_checksum(*paths: Path) -> str:
    """Return a short digest of text files."""
    return compute_text_checksum(b"".join(path.read_bytes() for path in paths))


def get_package_versions() -> dict[str, str]:
    """Return the versions of hf-decentral, torch, transformers and accelerate, by package name.

    hf-decentral's includes a checksum of its code, since commits can share a version number.
    """
    versions = {name: find_version(name) for name in ("torch", "transformers", "accelerate")}
    bundled = ("_benchmarks", "_scripts", "_docs")  # only a wheel has these
    depth = len(_PACKAGE.parts)
    sources = [path for path in sorted(_PACKAGE.rglob("*.py")) if path.parts[depth] not in bundled]
    # Not the installed metadata's version, which an editable install does not update.
    return {PACKAGE: f"{__version__} (code {compute_files_checksum(*sources)})", **versions}


def get_library_versions() -> dict[str, str]:
    """Return the versions of the installed packages that only some runs need."""
    return {name: version for name in _LIBRARIES if (version := find_version(name)) != "unknown"}


def find_version(package: str) -> str:
    """Return an installed package's version without its build, or ``unknown``."""
    try:
        return metadata.version(package).partition("+")[0]  # +cu128 and the like name a build
    except metadata.PackageNotFoundError:
        return "unknown"

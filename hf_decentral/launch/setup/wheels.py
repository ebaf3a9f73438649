"""Pack an installed package as a wheel again. The clone or file that it came from may have changed since."""

from __future__ import annotations

import csv
import io
import json
import re
import sysconfig
import zipfile
from importlib import metadata, util
from pathlib import Path
from typing import Any

from hf_decentral.launch.setup.folder import is_private_key
from hf_decentral.launch.setup.remote.environment import DIGEST_FILE
from hf_decentral.launch.setup.remote.files import read_stamp
from hf_decentral.launch.versions import compute_text_checksum

_BY_THE_INSTALLER = re.compile(
    rf"\.\./.*|(.*/)?__pycache__/.*|__editable__.*|[^/]*\.dist-info/(RECORD|INSTALLER|REQUESTED|\w+\.json|{DIGEST_FILE})"
)


def read_origin(package: metadata.Distribution) -> dict[str, Any]:
    """Return where a package was installed from (PEP 610); nothing if that was an index, or conda."""
    is_conda = (package.read_text("INSTALLER") or "").strip() == "conda"  # it names its build machine's path
    return {} if is_conda else dict(json.loads(package.read_text("direct_url.json") or "{}"))


def _list_files(package: metadata.Distribution) -> dict[str, Path]:
    """Return a package's files by their names in a wheel."""
    files = {str(name): Path(name.locate()) for name in package.files or ()}
    if read_origin(package).get("dir_info", {}).get("editable"):
        links = [
            name for name, path in files.items() if name.endswith(".pth") and path.read_bytes()[:1] == b"/"
        ]
        folders = [Path(line) for name in links for line in files.pop(name).read_text().splitlines()]
        for source in _find_sources(package, folders):
            inside = {str(path.relative_to(source.parent)): path for path in (source, *source.rglob("*"))}
            files |= {
                name: path for name, path in inside.items() if "/." not in name and _may_leave(path, source)
            }
    return {
        name: path for name, path in files.items() if path.is_file() and not _BY_THE_INSTALLER.fullmatch(name)
    }


def _may_leave(path: Path, source: Path) -> bool:
    return path.is_file() and path.resolve().is_relative_to(source.resolve()) and not is_private_key(path)


def _find_sources(package: metadata.Distribution, folders: list[Path]) -> list[Path]:
    """Return the top-level modules of an editable package, which has put ``folders`` on the path."""
    names = (package.read_text("top_level.txt") or re.sub(r"\W", "_", package.name)).split()
    specs = filter(None, map(util.find_spec, names))
    declared = [
        Path(path) for spec in specs for path in spec.submodule_search_locations or [str(spec.origin)]
    ]
    return declared or [path.parent for folder in folders for path in folder.glob("*/__init__.py")]


def compute_digest(package: metadata.Distribution) -> str:
    """Return a checksum that changes with every edit of a package's files."""
    stamps = sorted((name, read_stamp(path)) for name, path in _list_files(package).items())
    return compute_text_checksum(repr(stamps).encode())


def pack(package: metadata.Distribution, digest: str) -> tuple[str, bytes]:
    """Return the file name and the content of a package's wheel."""
    files, content, record = _list_files(package), io.BytesIO(), io.StringIO()
    stem = next(found[1] for name in files if (found := re.fullmatch(r"([^/]+)\.dist-info/WHEEL", name)))
    with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED, strict_timestamps=False) as wheel:
        for name, path in files.items():
            wheel.write(path, name)
        wheel.writestr(f"{stem}.dist-info/{DIGEST_FILE}", digest)
        csv.writer(record).writerows(
            (name, "", "") for name in [*wheel.namelist(), f"{stem}.dist-info/RECORD"]
        )
        wheel.writestr(f"{stem}.dist-info/RECORD", record.getvalue())
    tag = re.findall(r"Tag: (\S+)", package.read_text("WHEEL") or "")[-1]
    return f"{stem}-{tag}.whl", content.getvalue()


def find_pip_wheel(installed: metadata.Distribution | None) -> tuple[str, bytes] | None:
    """Return the wheel of pip that comes with Python, or else one of the installed pip."""
    folder = sysconfig.get_config_var("WHEEL_PKG_DIR") or Path(
        sysconfig.get_path("stdlib"), "ensurepip/_bundled"
    )
    for path in Path(folder).glob("pip-*.whl"):
        return path.name, path.read_bytes()
    return pack(installed, installed.version) if installed and installed.read_text("RECORD") else None

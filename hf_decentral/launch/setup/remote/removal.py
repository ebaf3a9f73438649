"""List and remove what the set-up has put on this machine."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any

from hf_decentral.launch.setup.remote.files import REPLACED, get_copies_path, locate, read_stamp
from hf_decentral.launch.setup.remote.keys import KEY_COMMENT, revoke_key
from hf_decentral.launch.setup.remote.protocol import get_cache_folder, get_record_path, read_record
from hf_decentral.launch.setup.remote.runs import get_run_folder, is_running

_INSTALLED = ("environments", "pythons", "downloads", "uv", "latest-python")


def survey_leftovers(folder: str) -> dict[str, Any]:
    """Return what the set-up has made, what else may hold the user's data, and whether a run is active."""
    cache, base = get_cache_folder(), os.path.realpath(folder)
    record = read_record(get_copies_path(folder))
    installed = [cache / name for name in _INSTALLED]
    others = [os.environ.get("HF_HOME") or cache.parent / "huggingface", Path(base, REPLACED)]
    others += [os.environ.get("UV_CACHE_DIR") or cache.parent / "uv"]
    return {
        "copies": {
            name: home for name, (home, own) in record.items() if read_stamp(locate(base, name)) == own
        },
        "is_unknown": not (record or os.path.exists(base)) and any(cache.glob("copies/*")),
        "cache": str(cache),
        "installed_bytes": _count_bytes(*installed),
        "others": {str(path): size for path in others if (size := _count_bytes(Path(path)))},
        "is_in_use": any(map(is_running, cache.glob("runs/*"))) or _runs_from(cache),
    }


def _count_bytes(*paths: Path) -> int:
    sizes = {}  # by inode, since uv links its downloads into the environments
    for path in paths:
        for own in [
            str(path),
            *(os.path.join(top, name) for top, _, names in os.walk(path) for name in names),
        ]:
            with suppress(OSError):
                if os.path.isfile(own):
                    found = os.lstat(own)
                    sizes[found.st_dev, found.st_ino] = found.st_size
    return sum(sizes.values())


def _runs_from(folder: Path) -> bool:
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            if path.read_bytes().startswith(os.fsencode(f"{folder}/")):
                return True
    return False


def remove_setup(folder: str, copies: list[str]) -> None:
    """Remove the environments, the runs' keys, and those copies that are still unchanged."""
    cache, base = get_cache_folder(), os.path.realpath(folder)
    record = read_record(get_copies_path(folder))
    for name in sorted(copies, reverse=True):
        if read_stamp(path := locate(base, name)) == record[name][1]:
            _remove_copy(path, Path(base))
    for path in (
        *(cache / name for name in _INSTALLED),
        get_run_folder(folder),
        get_record_path("unfetched", folder),
    ):
        shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)
    if not record.keys() - set(copies):
        get_copies_path(folder).unlink(missing_ok=True)
    for path in (cache / "copies", cache / "runs", cache / "unfetched", cache):
        with suppress(OSError):  # other working folders keep their records
            path.rmdir()
    revoke_key(KEY_COMMENT)


def _remove_copy(path: Path, base: Path) -> None:
    """Remove a file with its bytecode, and the folders up to the working folder that become empty."""
    if not path.is_dir():
        path.unlink()
    for compiled in path.parent.glob("__pycache__/*.pyc") if path.suffix == ".py" else ():
        if compiled.name.partition(".")[0] == path.stem:
            compiled.unlink()
    for folder in (path, path.parent / "__pycache__", *path.parents):
        if base in (folder, *folder.parents) and folder != Path.home():
            with suppress(OSError):
                folder.rmdir()

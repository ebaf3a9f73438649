"""List and remove what the set-up has put on this machine."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from hf_decentral.launch.remote.agent.files import REPLACED, locate, read_copies, read_stamp
from hf_decentral.launch.remote.agent.keys import KEY_COMMENT, delete_key, revoke_key
from hf_decentral.launch.remote.agent.protocol import (
    RECORDS,
    get_cache_folder,
    get_record_path,
    list_folder_record_paths,
    read_folder_record,
)
from hf_decentral.launch.remote.agent.records import StoredRun

_INSTALLED = ("environments", "pythons", "downloads", "uv", "latest-python", "idle")
_BESIDE_RECORDS = ("runs", "reserve", "on-idle.log")


@dataclass(frozen=True)
class Leftovers:
    """What the set-up has made on a machine.

    Attributes:
        copies: the local stamp of each uploaded file that is unchanged here.
        downloaded: the stamp of each file that the local machine has downloaded.
        is_unknown: whether the working folder is absent, although the set-up has made another.
        others: the size of each further folder that may hold the user's data.
        is_in_use: whether a process runs from one of the environments.
    """

    copies: dict[str, list[int]]
    downloaded: dict[str, list[int]]
    is_unknown: bool
    cache: str
    installed_bytes: int
    others: dict[str, int]
    is_in_use: bool


def survey_leftovers(folder: str) -> Leftovers:
    """Return what the set-up has made, and what else may hold the user's data."""
    cache = get_cache_folder()
    base = os.path.realpath(folder)
    copies = read_copies(folder)
    others = [os.environ.get("HF_HOME") or cache.parent / "huggingface", Path(base, REPLACED)]
    others += [os.environ.get("UV_CACHE_DIR") or cache.parent / "uv"]
    has_other_folder = any(cache.glob("folders/*")) or any(cache.glob("copies/*"))
    return Leftovers(
        copies={
            name: local for name, (local, here) in copies.items() if read_stamp(locate(base, name)) == here
        },
        downloaded=read_folder_record(folder, "downloaded"),
        is_unknown=not (copies or os.path.exists(base)) and has_other_folder,
        cache=str(cache),
        installed_bytes=_count_bytes(*(cache / name for name in _INSTALLED)),
        others={str(path): size for path in others if (size := _count_bytes(Path(path)))},
        is_in_use=_runs_from(cache),
    )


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
    """Remove the environments, the runs' records and keys, and those copies that are still unchanged."""
    cache = get_cache_folder()
    base = os.path.realpath(folder)
    record = read_copies(folder)
    records = Path(base, RECORDS)
    removed = [run.path for run in StoredRun.list_in(folder)]
    removed += [cache / name for name in _INSTALLED] + [records / name for name in _BESIDE_RECORDS]
    removed += [get_record_path("folders", folder), *list_folder_record_paths(folder, "downloaded")]
    if not record.keys() - set(copies):
        removed += list_folder_record_paths(folder, "copies")
    delete_key(folder)
    for path in removed:
        shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)
    if list(records.glob("*")) == [
        records / ".gitignore"
    ]:  # on a shared disk, it also has the launches' logs
        shutil.rmtree(records)
    for name in sorted(copies, reverse=True):
        if read_stamp(path := locate(base, name)) == record[name][1]:
            _remove_copy(path, Path(base))
    for path in (*cache.glob("*/*"), *cache.glob("*"), cache):
        with suppress(OSError):  # other working folders keep their records
            path.rmdir()
    revoke_key(KEY_COMMENT)


def _remove_copy(path: Path, base: Path) -> None:
    """Remove a file with its bytecode, and the folders up to the working folder that become empty."""
    if not path.is_dir():
        path.unlink()
    if path.suffix == ".py":
        for compiled in path.parent.glob("__pycache__/*.pyc"):
            if compiled.name.partition(".")[0] == path.stem:
                compiled.unlink()
    for folder in (path, path.parent / "__pycache__", *path.parents):
        if base in (folder, *folder.parents) and folder != Path.home():
            with suppress(OSError):
                folder.rmdir()

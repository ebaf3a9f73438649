"""The folder of one trial of a user's script, which holds all that the trial writes and goes with it.

Run as a module, this waits until nobody uses a folder any more. So even a killed command leaves nothing.
"""

from __future__ import annotations

import fcntl
import glob
import os
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import Self

import psutil

from hf_decentral.errors import LaunchError
from hf_decentral.tools.bench import sandbox
from hf_decentral.tools.bench.namespaces import remove_stale_namespaces

_VARIABLE = "HF_DECENTRAL_TRIAL"  # marks the trial's processes
_DISKS = "ext4", "xfs", "btrfs", "zfs", "f2fs"  # which can hold an overlay's changes, unlike NFS
_TRITON_HASH = 16 * "[A-Z2-7]"  # how the name of a kernel's folder begins, in base 32
# These are known by their layout, wherever they lie.
_CACHED_PATH = re.compile(
    r"/((models|datasets|spaces)--[^/]+/(blobs|snapshots|refs|\.no_exist)|torchinductor_[^/]+)/"
)


class TrialFolder:
    """Lasts as long as a ``with`` block. At its end, the processes that have ``variables`` are killed.

    Args:
        allows_writes: whether the script runs without a sandbox.
        name: lets several processes of one machine share the folder.
        earlier: an open folder; the script finds the files as that trial's node 0 has left them.

    Attributes:
        shared: the only folder whose changes are seen outside the sandbox.
    """

    def __init__(self, allows_writes: bool, name: str = "", earlier: TrialFolder | None = None) -> None:
        self._allows_writes = allows_writes
        self._earlier = earlier
        disk = earlier._path.parent if earlier else _choose_disk()
        self._path: Path = disk / f"hf-decentral-trial-{name or os.urandom(8).hex()}"
        self.shared = self._path / "shared"
        # A model's folder in the cache must hold its own weights, and not links to others.
        self.variables = {_VARIABLE: str(self._path), "HF_HUB_DISABLE_SHARED_BLOBS": "1"}

    def __enter__(self) -> Self:
        self._path.mkdir(0o700, exist_ok=True)
        if self._path.lstat().st_uid != os.geteuid():
            raise LaunchError(f"{self._path} belongs to another user", "expected a new folder", "start again")
        self.shared.mkdir(exist_ok=True)
        if self._earlier:
            (self._path / "earlier").symlink_to(self._earlier._path / "node-0")
        self._lock = os.open(self._path, os.O_RDONLY)
        fcntl.flock(self._lock, fcntl.LOCK_SH)
        command = [sys.executable, "-m", __name__, str(self._path)]
        self._cleaner = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
        return self

    def __exit__(self, *error: object) -> None:
        os.close(self._lock)
        self._cleaner.wait()

    def wrap_arguments(self, node: int, arguments: list[str]) -> list[str]:
        """Return the arguments with which Python runs these in a node's sandbox."""
        if self._allows_writes:
            return arguments
        return ["-m", sandbox.__name__, str(self._path / f"node-{node}"), *arguments]

    def keep_downloads(self) -> None:
        """Fill the real caches now, and not only at the end of the block."""
        _keep_downloads(self._path)


def check_sandbox(allows_writes: bool) -> None:
    """Raise a :class:`LaunchError` if a script's changes can neither be thrown away, nor are allowed."""
    with TrialFolder(allows_writes) as folder:
        command = [sys.executable, *folder.wrap_arguments(0, ["-S", "-c", ""])]
        done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        cause = done.stderr.strip().rpartition("\n")[2]
        raise LaunchError(
            f"this machine cannot keep the script from changing your files ({cause})",
            "expected Linux with user namespaces, or root with the right to mount",
            "give --allow_writes to accept what the script writes and deletes, best in a copy of your folder",
        )


def _keep_downloads(folder: Path) -> None:
    """Add the trial's new files in the caches of libraries to the real caches. No older file changes."""
    caches = _list_caches()
    for layer in folder.glob("node-*"):
        for source, path in sandbox.iterate_changes(layer):
            is_cached = _CACHED_PATH.search(str(path)) or any(fnmatch(str(path), own) for own in caches)
            if not is_cached or ".incomplete" in str(path) or os.path.lexists(path):
                continue
            with suppress(OSError):  # the script can download it again
                path.parent.mkdir(parents=True, exist_ok=True)
                # A copy to another disk must not be seen half done.
                shutil.move(source, f"{path}.incomplete")
                os.rename(f"{path}.incomplete", path)


def _list_caches() -> list[str]:
    """Return patterns for the data sets, code and kernels of libraries, whose caches may hold more."""
    cache = os.environ.get("XDG_CACHE_HOME") or "~/.cache"
    hf_home = os.environ.get("HF_HOME") or f"{cache}/huggingface"
    layouts = {
        "HF_DATASETS_CACHE": (f"{hf_home}/datasets", "*/*/*/*/*.arrow", "*/*/*/*/dataset_info.json"),
        "HF_MODULES_CACHE": (f"{hf_home}/modules", "*_modules/*"),
        "TORCH_HOME": (f"{cache}/torch", "hub/*"),
        "TRITON_CACHE_DIR": ("~/.triton/cache", f"{_TRITON_HASH}*/*"),
    }
    patterns = []
    for variable, (default, *inside) in layouts.items():
        root = Path(os.environ.get(variable) or default).expanduser().resolve()
        patterns += [f"{glob.escape(str(root))}/{pattern}" for pattern in inside]
    return patterns


def _choose_disk() -> Path:
    """Return a folder on the local disk with the most room, since a large save would fill the memory."""
    kinds = {Path(own.mountpoint): own.fstype for own in psutil.disk_partitions(all=True)}
    by_disk: dict[Path, Path] = {}
    for name in (tempfile.gettempdir(), "/var/tmp", os.path.expanduser("~"), os.getcwd()):
        folder = Path(name).resolve()
        mount = next((own for own in (folder, *folder.parents) if own in kinds), folder)
        if kinds.get(mount) in _DISKS and os.access(folder, os.W_OK):
            by_disk.setdefault(mount, folder)
    in_memory = Path("/dev/shm" if os.path.isdir("/dev/shm") else tempfile.gettempdir())
    return max(by_disk.values(), key=lambda folder: shutil.disk_usage(folder).free, default=in_memory)


def _remove_when_unused(path: Path) -> None:
    with suppress(FileNotFoundError):  # another user of the folder has removed it
        fcntl.flock(os.open(path, os.O_RDONLY), fcntl.LOCK_EX)
    marked = [
        process
        for process in psutil.process_iter(["environ"])
        if (process.info["environ"] or {}).get(_VARIABLE) == str(path)
    ]
    for process in marked:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(marked, timeout=5)  # one that is stuck in a driver never ends
    if path.exists():
        _keep_downloads(path)
        # An overlay locks its work folder.
        subprocess.run(["chmod", "-R", "u+rwX", path], capture_output=True)
        shutil.rmtree(path, ignore_errors=True)
    if os.geteuid() == 0:
        remove_stale_namespaces()


if __name__ == "__main__":
    _remove_when_unused(Path(sys.argv[1]))

"""Run Python where it sees all files as usual, but its changes land in a layer that can be thrown away.

    python -m hf_decentral.tools.bench.sandbox LAYER ARGUMENTS...

The process gets a mount namespace with a copy of the tree, in which each file system has an overlay, or else
is read-only. Processes with the same LAYER share that tree. Only the folder ``shared`` beside LAYER is the
real one. If a link ``earlier`` lies beside it, the tree begins with the changes of that link's layer.
"""

from __future__ import annotations

import ctypes
import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import chdir, suppress
from pathlib import Path

import psutil

# From linux/mount.h. The first two also hold for statvfs().
_READ_ONLY = 1
_LOCKED_FLAGS = 0b1110  # nosuid, nodev and noexec, which a remount must repeat
_REMOUNT = 1 << 5
_BIND = 1 << 12
_RECURSIVE = 1 << 14
_SLAVE = 1 << 19

_ROOT = Path("/")
_KERNEL_FOLDERS = Path("/proc"), Path("/sys"), Path("/dev")
_SHARED_MEMORY = Path("/dev/shm")
_ALL_USERS = ["0", "0", "4294967295"]  # the uid_map outside of user namespaces


def enter_sandbox(layer: Path) -> None:
    """Move this process, which must have one thread, into the tree of a layer."""
    working_folder = os.getcwd()
    (layer / "root").mkdir(parents=True, exist_ok=True)
    with (layer / "owner").open("a+") as owner:
        fcntl.flock(owner, fcntl.LOCK_EX)
        owner.seek(0)
        if not _join(owner.read()):
            _create(layer)
            owner.truncate(0)
            owner.write(str(os.getpid()))
            owner.flush()
    os.chdir(working_folder)
    if not os.access(os.environ.get("TMPDIR", "/tmp"), os.W_OK):
        os.environ["TMPDIR"] = str(layer.with_name("shared"))


def iterate_changes(layer: Path) -> Iterator[tuple[Path, Path]]:
    """Yield each file and link in a layer, and the path at which its processes saw it."""
    uppers = {link.with_name("upper"): link.readlink() for link in layer.glob("overlay-*/lower")}
    for upper, lower in (uppers | {layer / "root": _ROOT}).items():
        for folder, _, names in upper.walk():
            for path in (folder / name for name in names):
                if path.is_symlink() or path.is_file():  # a deletion is stored as a device
                    yield path, lower / path.relative_to(upper)


def _join(process: str) -> bool:
    """Enter the tree of another process, and return False if there is none."""
    folder = Path("/proc", process or "none")
    try:
        user, mounts, root = (os.open(folder / name, os.O_RDONLY) for name in ("ns/user", "ns/mnt", "root"))
    except OSError:
        return False
    if not os.path.samestat(os.fstat(user), os.stat("/proc/self/ns/user")):
        os.setns(user)
    os.setns(mounts)
    os.fchdir(root)
    os.chroot(".")
    return True


def _create(layer: Path) -> None:
    mounts = {Path(own.mountpoint) for own in psutil.disk_partitions(all=True)}
    usual_folders = _list_usual_folders()  # before other users' files all seem to be nobody's
    user = os.geteuid()
    group = os.getegid()
    try:
        os.unshare(os.CLONE_NEWNS)
    except PermissionError:
        os.unshare(os.CLONE_NEWUSER | os.CLONE_NEWNS)
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1")
    _mount("none", _ROOT, flags=_RECURSIVE | _SLAVE)
    is_root = Path("/proc/self/uid_map").read_text().split() == _ALL_USERS

    tree = _Tree(layer, mounts if is_root else mounts | usual_folders, is_root)
    tree.cover(_ROOT)
    tree.share(layer.with_name("shared"))
    # A socket is useless through an overlay, and the GPU's and the login's services have some.
    for line in os.fsdecode(Path("/proc/net/unix").read_bytes()).splitlines():
        if " /" in line:
            with suppress(OSError):
                tree.share(Path(line[line.index(" /") + 1 :]).resolve())
    os.chroot(layer / "root")


def _list_usual_folders() -> set[Path]:
    """Return the folders that need overlays of their own without root, which cannot copy others' folders."""
    owner = os.geteuid(), os.getegid()
    named = (os.environ.get(name, "") for name in ("HOME", "HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE"))
    found = set()
    for name in (os.getcwd(), tempfile.gettempdir(), *filter(os.path.isdir, named)):
        folder = Path(name).resolve()
        steps = (own for own in (folder, *folder.parents) if (own.stat().st_uid, own.stat().st_gid) != owner)
        found.add(next(steps, _ROOT))
    return found


class _Tree:
    """Builds the copy of the tree in a layer's folder ``root``.

    Args:
        mounts: the paths that are covered one by one.
    """

    def __init__(self, layer: Path, mounts: set[Path], is_root: bool) -> None:
        self._layer = layer
        self._mounts = mounts
        # Only root can note that an older folder has a new name.
        self._options = "redirect_dir=on,metacopy=off" if is_root else "userxattr"

    def cover(self, path: Path) -> None:
        """Mount a path and all below it, so that no write reaches them."""
        below = sorted(own for own in self._mounts if path in own.parents)
        if path in _KERNEL_FOLDERS:
            self.share(path)
            if _SHARED_MEMORY in below:  # an overlay would keep the workers' shared memory on a disk
                _mount("tmpfs", self._find_target(_SHARED_MEMORY), "tmpfs")
                self._cover_entries(_SHARED_MEMORY)
        elif self._mount_overlay(path):
            for mount in below:
                if set(mount.parents).isdisjoint(below) and os.access(mount, os.F_OK):
                    self.cover(mount)
        elif below and os.access(path, os.R_OK):  # without root, an overlay may not hide a mount
            self._cover_entries(path)
        else:
            self.share(path)
            for mount in (path, *below):
                if mount == path or os.path.ismount(self._find_target(mount)):
                    flags = _REMOUNT | _BIND | _READ_ONLY | os.statvfs(mount).f_flag & _LOCKED_FLAGS
                    _mount("none", self._find_target(mount), flags=flags)

    def share(self, path: Path) -> None:
        """Mount a path as it is."""
        _mount(str(path), self._find_target(path), flags=_BIND | _RECURSIVE)

    def _find_target(self, path: Path) -> Path:
        return self._layer / "root" / path.relative_to(_ROOT)

    def _cover_entries(self, folder: Path) -> None:
        for path in folder.iterdir():
            target = self._find_target(path)
            with suppress(FileNotFoundError):  # another program has removed it meanwhile
                if path.is_symlink() and not os.path.lexists(target):
                    target.symlink_to(path.readlink())
                if path.is_symlink() or not os.access(path, os.F_OK):
                    continue
                if path.is_dir():
                    target.mkdir(exist_ok=True)
                elif not target.exists():
                    target.touch()
                self.cover(path)

    def _mount_overlay(self, path: Path) -> bool:
        if not (path.is_dir() and os.access(path, os.X_OK)) or os.statvfs(path).f_flag & _READ_ONLY:
            return False
        name = f"overlay-{hashlib.sha256(os.fsencode(path)).hexdigest()[:16]}"
        folder = self._layer / name
        if not folder.exists():
            (folder / "work").mkdir(parents=True)
            (folder / "lower").symlink_to(path)  # a path in the options could have a comma
            earlier = self._layer.with_name("earlier") / name / "upper"
            if earlier.exists():
                subprocess.run(["cp", "--archive", "--link", earlier, folder], check=True)
            (folder / "upper").mkdir(exist_ok=True)
            shutil.copymode(path, folder / "upper")
        with chdir(folder):
            options = f"lowerdir=lower,upperdir=upper,workdir=work,volatile,index=off,{self._options}"
            try:
                _mount("overlay", self._find_target(path), "overlay", options=options)
            except OSError:
                return False
        return True


def _mount(source: str, target: Path, kind: str = "", flags: int = 0, options: str = "") -> None:
    words = map(os.fsencode, (source, str(target), kind))
    if ctypes.CDLL(None, use_errno=True).mount(*words, ctypes.c_ulong(flags), options.encode()):
        code = ctypes.get_errno()
        raise OSError(code, f"cannot mount {source}: {os.strerror(code)}")


if __name__ == "__main__":
    enter_sandbox(Path(sys.argv[1]))
    os.execv(sys.executable, [sys.executable, *sys.argv[2:]])

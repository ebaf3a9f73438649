"""List the files of the working folder that another machine gets, and those that stay here."""

from __future__ import annotations

import glob
import os
import re
from collections import defaultdict
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from hf_decentral.errors import SettingsError
from hf_decentral.launch.setup.remote.files import read_stamp

# With the key's first characters, so that code which only names the header is no key.
_KEY = re.compile(rb"PRIVATE KEY( BLOCK)?-----(\s|\\[rn])+([\w+/]{20}|[\w-]+: )|^PuTTY-User-Key-File")
_KEY_SUFFIXES, _LARGEST_KEY = (".p12", ".pfx", ".jks"), 1 << 15
_CHECKPOINT = re.compile(r"checkpoint[-_]\d+")
_RUN_FILES = {"trainer_state.json", "training_args.bin", "decentral.json", "random_states_0.pkl"}
_ENVIRONMENT_FILES = {"pyvenv.cfg", "conda-meta"}


class WorkingFolder:
    """The working folder's content. Links that stay inside it are copied as what they point to.

    Args:
        include: paths or patterns to copy although a rule leaves them out. The rules apply again inside.
        exclude: paths or patterns to leave out; one without a slash matches at any depth.

    Attributes:
        stamps: the size and time of each file and empty folder, by relative path.
        left_out: the other paths, by reason.

    Raises:
        SettingsError: it is a home folder, or ``include`` names nothing in it.
    """

    def __init__(self, include: Sequence[str] = (), exclude: Sequence[str] = ()) -> None:
        self._root = Path.cwd()
        if Path.home().resolve().is_relative_to(self._root):
            raise SettingsError(
                f"--setup would copy {str(self._root)!r}, which holds your whole home folder",
                "expected the folder of one project",
                "move the script and its data into a folder of their own, and launch from there",
            )
        self._included = {path for pattern in include for path in _expand(pattern)}
        self._excluded = [os.path.relpath(pattern) for pattern in exclude if pattern]
        self.stamps: dict[str, list[int]] = {}
        self.left_out: defaultdict[str, list[str]] = defaultdict(list)
        for path in sorted({*os.listdir(), *self._included}):
            self._visit(path, (self._root,))

    def _visit(self, path: str, parents: tuple[Path, ...]) -> None:
        if os.path.basename(path) == "__pycache__":
            return
        try:
            reason = "" if path in self._included else self._find_reason(path)
            names = [] if reason or not os.path.isdir(path) else sorted(os.listdir(path))
        except OSError:
            reason, names = "unreadable", []
        if names and (real := Path(path).resolve()) in parents:
            reason = "links to a folder above them"
        if reason:
            self.left_out[reason].append(path)
        elif names:
            for name in names:
                self._visit(f"{path}/{name}", (*parents, real))
        else:
            self.stamps[path] = read_stamp(path)

    def _find_reason(self, path: str) -> str:
        """Return why a path stays here, or ""."""
        name = os.path.basename(path)
        if any(own == rule or fnmatchcase(own, rule) for rule in self._excluded for own in (path, name)):
            return "--exclude"
        if name.startswith("."):
            return "dot files"
        if os.path.islink(path):
            target = Path(os.path.realpath(path, strict=True))
            if not target.is_relative_to(self._root):
                return "links that leave the folder"
            inside = target.relative_to(self._root)
            steps = (str(step) for step in (inside, *inside.parents) if step.name)
            return next(filter(None, map(self._find_reason, steps)), "")
        if os.path.isdir(path):
            return _classify_folder(name, set(os.listdir(path)))
        if not os.path.isfile(path):
            return "pipes, sockets and devices"
        with open(path, "rb") as file:
            content = file.read() if os.path.getsize(path) <= _LARGEST_KEY else b""
        return "private keys" if name.endswith(_KEY_SUFFIXES) or _KEY.search(content) else ""


def _classify_folder(name: str, content: set[str]) -> str:
    if content & _ENVIRONMENT_FILES:
        return "environments"
    has_code = any(own.endswith(".py") for own in content)  # a script may have saved beside itself
    return "earlier runs" if _CHECKPOINT.fullmatch(name) or (content & _RUN_FILES and not has_code) else ""


def _expand(pattern: str) -> list[str]:
    found = (
        [pattern] if os.path.exists(pattern) else filter(os.path.exists, glob.glob(pattern, recursive=True))
    )
    paths = [os.path.relpath(path) for path in found]
    if not paths or any(path.partition("/")[0] in (os.curdir, os.pardir) for path in paths):
        raise SettingsError(
            f"--include {pattern!r} names nothing inside the working folder",
            "expected a file or folder in it",
            "correct it; for a path elsewhere, make a link to it here and include that link",
        )
    return paths

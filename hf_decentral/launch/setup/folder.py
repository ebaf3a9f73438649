"""List the files of the working folder that another machine gets, and those that stay here."""

from __future__ import annotations

import fnmatch
import glob
import os
import re
from collections import defaultdict
from collections.abc import Sequence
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
        exclude: paths or patterns to leave out; one without a slash matches at any depth. They win.

    Attributes:
        stamps: the size and time of each file and empty folder, by relative path.
        left_out: the other paths, by reason.
        unused_excludes: the patterns that have matched nothing.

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
        self._excluded = {rule: os.path.relpath(rule.removeprefix("**/") or os.curdir) for rule in exclude}
        self.unused_excludes = set(exclude)
        self.stamps: dict[str, list[int]] = {}
        self.left_out: defaultdict[str, list[str]] = defaultdict(list)
        for path in sorted({*os.listdir(), *self._included}):
            self._visit(path, (self._root,))

    def leaves_out(self, path: str) -> bool:
        """Return whether nothing of a file or folder is copied."""
        name = os.path.relpath(path)
        return name not in self.stamps and not any(own.startswith(f"{name}/") for own in self.stamps)

    def _visit(self, path: str, parents: tuple[Path, ...]) -> None:
        if os.path.basename(path) == "__pycache__":
            return
        try:
            if self._is_excluded(path):
                reason = "--exclude"
            else:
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

    def _is_excluded(self, path: str) -> bool:
        """Return whether a pattern matches a path, what it points to, or a folder above either."""
        if not self._excluded:
            return False
        ways = {Path(path), Path(os.path.relpath(os.path.realpath(path)))}
        steps = (step for way in ways for step in (way, *way.parents) if step.name)
        names = {name for step in steps for name in (str(step), step.name)}
        used = {
            given for given, rule in self._excluded.items() if rule in names or fnmatch.filter(names, rule)
        }
        self.unused_excludes -= used
        return bool(used)

    def _find_reason(self, path: str) -> str:
        """Return why a path stays here, or ""."""
        name = os.path.basename(path)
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
        return "private keys" if is_private_key(path) else ""


def is_private_key(path: str | Path) -> bool:
    """Return whether a file holds a private key, whatever its name."""
    with open(path, "rb") as file:
        content = file.read() if os.path.getsize(path) <= _LARGEST_KEY else b""
    return str(path).endswith(_KEY_SUFFIXES) or bool(_KEY.search(content))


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

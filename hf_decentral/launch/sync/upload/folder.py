"""List the files of the working folder that another machine gets, and those that stay here."""

from __future__ import annotations

import fnmatch
import glob
import os
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hf_decentral.errors import SettingsError
from hf_decentral.launch.credentials import DATA_SUFFIXES, is_credential
from hf_decentral.launch.remote.agent.files import is_outside, make_relative, read_stamp
from hf_decentral.launch.remote.agent.protocol import RECORDS
from hf_decentral.launch.remote.agent.results import CHECKPOINT_NAME, ENVIRONMENT_FILES
from hf_decentral.launch.remote.launch_folder import LOG_NAME, LOG_NOTICE

CREDENTIALS = "credentials"
EARLIER_RUNS = "earlier runs"
_LOGS = "output of launches"
USUAL_REASONS = ("dot files", "environments", EARLIER_RUNS, "--exclude", _LOGS)
"""The reasons to leave out a path that nearly every launch has."""
_START_BYTES = 256
_RUN_FILES = {"trainer_state.json", "training_args.bin", "decentral.json", "random_states_0.pkl"}


class WorkingFolder:
    """The working folder's content. Links that stay inside it are copied as what they point to.

    Args:
        include: paths or patterns to copy although a rule leaves them out, or they lie outside. The rules
            apply again inside.
        exclude: paths or patterns to leave out; one without a slash matches at any depth. They win.
        named: the paths in the command. Files outside the folder among them are offered too.
        private: paths that count as credentials, whatever they hold, unless they are tables of samples.

    Attributes:
        stamps: the size and time of each file and empty folder, by path.
        offered: the paths among them that a machine gets only if it has none of its own.
        left_out: the other paths, by reason.
        unused_excludes: the patterns that have matched nothing.

    Raises:
        SettingsError: it is a home folder, or ``include`` names nothing.
    """

    def __init__(
        self,
        include: Sequence[str] = (),
        exclude: Sequence[str] = (),
        named: Sequence[str] = (),
        private: Sequence[str] = (),
    ) -> None:
        self._root = Path.cwd()
        if Path.home().resolve().is_relative_to(self._root):
            raise SettingsError(
                f"--setup would copy {str(self._root)!r}, which holds your whole home folder",
                "expected the folder of one project",
                "move the script and its data into a folder of their own, and launch from there",
            )
        self._included = {path for pattern in include for path in _expand(pattern)}
        self._excluded = {rule: os.path.relpath(rule.removeprefix("**/") or os.curdir) for rule in exclude}
        self._private = {
            make_relative(os.curdir, path) for path in private if not path.endswith(DATA_SUFFIXES)
        }
        self.unused_excludes = set(exclude)
        self.stamps: dict[str, list[int]] = {}
        self.left_out: defaultdict[str, list[str]] = defaultdict(list)
        outside = {make_relative(os.curdir, path) for path in named if os.path.isfile(path)}
        outside = set(filter(is_outside, outside)) - self._included
        for path in sorted({*os.listdir(), *self._included, *outside}):
            self._visit(path, (self._root,))
        self.offered = sorted(outside & self.stamps.keys())

    def includes(self, path: str | Path) -> bool:
        """Return whether ``--include`` names a path."""
        return any(os.path.abspath(own) == os.path.abspath(path) for own in self._included)

    def leaves_out(self, path: str | Path) -> bool:
        """Return whether nothing of a file or folder is copied."""
        name = make_relative(os.curdir, str(path))
        return name not in self.stamps and not any(own.startswith(f"{name}/") for own in self.stamps)

    def add(self, path: str) -> dict[str, list[int]]:
        """Return the stamps that including a further path would add."""
        common = self.stamps
        name = make_relative(os.curdir, path)
        self.stamps = {}
        self._included.add(name)
        self._visit(name, (self._root,))
        added = self.stamps
        self.stamps = common
        return added

    def _visit(self, path: str, parents: tuple[Path, ...]) -> None:
        if os.path.basename(path) in ("__pycache__", RECORDS) or Path(path).match(f"{RECORDS}/*/{LOG_NAME}"):
            return
        try:
            if self._is_excluded(path):
                reason = "--exclude"
            else:
                reason = "" if path in self._included else self._find_reason(path)
            names = [] if reason or not os.path.isdir(path) else sorted(os.listdir(path))
        except OSError:
            reason = "unreadable"
            names = []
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
            if is_outside(path) and target.is_file():
                return CREDENTIALS if is_credential(path) or is_credential(target) else ""
            if not target.is_relative_to(self._root):
                return "links that leave the folder"
            inside = target.relative_to(self._root)
            steps = (str(step) for step in (inside, *inside.parents) if step.name)
            return next(filter(None, map(self._find_reason, steps)), "")
        if os.path.isdir(path):
            return classify_folder(Path(path))
        if not os.path.isfile(path):
            return "pipes, sockets and devices"
        if _is_output_of_launch(path):
            return _LOGS
        return CREDENTIALS if path in self._private or is_credential(path) else ""


def _is_output_of_launch(path: str) -> bool:
    """Return whether this launch or an earlier one has printed to a file, as in ``nohup ... >train.log``."""
    with suppress(OSError):
        if os.path.samestat(os.stat(path), os.fstat(1)):
            return True
    with open(path, "rb") as file:
        return LOG_NOTICE.encode() in file.read(_START_BYTES)


def classify_folder(folder: Path) -> str:
    """Return the reason to leave out a folder for what it holds, or ""."""
    name = folder.name
    content = set(os.listdir(folder))
    if content & ENVIRONMENT_FILES:
        return "environments"
    has_code = any(own.endswith(".py") for own in content)  # a script may have saved beside itself
    return EARLIER_RUNS if CHECKPOINT_NAME.fullmatch(name) or (content & _RUN_FILES and not has_code) else ""


def _expand(pattern: str) -> list[str]:
    found = (
        [pattern] if os.path.exists(pattern) else filter(os.path.exists, glob.glob(pattern, recursive=True))
    )
    paths = [make_relative(os.curdir, path) for path in found]
    holders = Path.cwd(), Path.home().resolve()
    if not paths or any(own.is_relative_to(Path(path).resolve()) for path in paths for own in holders):
        raise SettingsError(
            f"--include {pattern!r} names "
            + ("the working or home folder, or one above" if paths else "nothing"),
            "expected a file or folder that the script reads",
            "correct it",
        )
    return paths

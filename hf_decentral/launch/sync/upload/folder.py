"""List the files of the working folder that another machine gets, and those that stay here."""

from __future__ import annotations

import fnmatch
import glob
import os
import re
import shutil
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path

from hf_decentral.errors import LaunchError, SettingsError
from hf_decentral.launch.credentials import DATA_SUFFIXES, is_credential, is_for_shell, list_texts
from hf_decentral.launch.remote.agent.files import is_outside, make_relative, read_stamp
from hf_decentral.launch.remote.agent.protocol import RECORDS
from hf_decentral.launch.remote.agent.results import CHECKPOINT_NAME, ENVIRONMENT_FILES
from hf_decentral.launch.remote.launch_folder import LOG_NAME, LOG_NOTICE

CREDENTIALS = "credentials"
EARLIER_RUNS = "earlier runs"
IGNORED = "ignored by git"
UNREAD = "shell scripts, notebooks and logs"
_LOGS = "output of launches"
USUAL_REASONS = ("dot files", "environments", EARLIER_RUNS, "--exclude", UNREAD, _LOGS)
"""The reasons to leave out a path that nearly every launch has."""
_START_BYTES = 256
_BUILT_FILES = re.compile(r"_?version\.py|.+\.so")  # git ignores these, but their package imports them
_FILE_NAME = re.compile(r"[\w.*+-]+")
_SUFFIX = re.compile(r"\.\w+$")
_CORPUS_SIDE = re.compile(r"\.(?!py|md)[a-z]{2}$")
_RUN_FILES = {"trainer_state.json", "training_args.bin", "decentral.json", "random_states_0.pkl"}


class WorkingFolder:
    """The working folder's content. Links that stay inside it are copied as what they point to.

    Args:
        include: paths or patterns to copy although a rule leaves them out, or they lie outside. The rules
            apply again inside.
        exclude: paths or patterns to leave out; one without a slash matches at any depth. They win.
        named: the paths in the command. Files outside the folder among them are offered too.
        private: paths that count as credentials, whatever they hold, unless they are tables of samples.
        mentioned: further paths that go although git ignores them (see :func:`list_ignored_files`), or
            although they are not for Python.

    Attributes:
        stamps: the size and time of each file and empty folder, by path.
        offered: the paths among them that a machine gets only if it has none of its own.
        left_out: the other paths, by reason.
        ignored: the files that stay because git ignores them. ``left_out`` names whole folders of them.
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
        mentioned: Sequence[str] = (),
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
        asked_for = [make_relative(os.curdir, path) for path in (*named, *mentioned) if path]
        self._leave_out_ignored(asked_for)
        self._leave_out_unread({*asked_for, *self._included})

    def _leave_out_unread(self, named: set[str]) -> None:
        """Keep here the files that are not for Python, unless a flag or a file that is sent names them."""
        files = list(filter(os.path.isfile, self.stamps))
        unread = {path for path in files if named.isdisjoint(_list_steps(path)) and is_for_shell(path)}
        sources = [path for path in files if path not in unread]
        # As train.out beside train.in, or the Macedonian train.mk beside train.en.
        corpora = {Path(path).with_suffix("") for path in sources if _CORPUS_SIDE.search(path)}
        unread -= {
            path
            for path in unread
            if path.endswith((".out", ".mk")) and Path(path).with_suffix("") in corpora
        }
        while sources and unread:
            words = {word for source in sources for word in _list_file_names(source)}
            names = {os.path.basename(path) for path in unread}
            found = names & words
            found.update(name for word in words if "*" in word for name in fnmatch.filter(names, word))
            sources = [path for path in unread if os.path.basename(path) in found]
            unread.difference_update(sources)
        for path in sorted(unread):
            del self.stamps[path]
            self.left_out[UNREAD].append(path)

    def _leave_out_ignored(self, named: Sequence[str]) -> None:
        asked_for = {*self._included, *self.offered}
        files = [path for path in self.stamps if asked_for.isdisjoint(_list_steps(path))]
        self.ignored = list_ignored_files(list(filter(os.path.isfile, files)), self._root, named)
        for path in self.ignored:
            del self.stamps[path]
        copied = {step for path in self.stamps for step in _list_steps(path)}
        shown = (next(step for step in _list_steps(path) if step not in copied) for path in self.ignored)
        if self.ignored:
            self.left_out[IGNORED] = list(dict.fromkeys(shown))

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


def _list_file_names(source: str) -> set[str]:
    """Return the words of a file's texts that may name a file, or be a pattern such as ``*.log``."""
    words = {word for text in list_texts(source) for word in _FILE_NAME.findall(text)}
    return {word for word in words if "*" not in word or _SUFFIX.search(word)}


def _list_steps(path: str) -> list[str]:
    """Return the folders that lead to a path, and then the path."""
    parts = path.split("/")
    return ["/".join(parts[: count + 1]) for count in range(len(parts))]


def list_ignored_files(files: Sequence[str], top: Path, named: Collection[str]) -> list[str]:
    """Return those files that git ignores, or whose links lead to such a file.

    Args:
        top: where ``.gitignore`` files begin to count, if no clone holds the files.
        named: paths that the user has asked for. A folder counts only if git ignores all of its files, since
            it may be one of code that has a password beside it.
    """
    clones: dict[Path, Path | None] = {}
    by_clone: defaultdict[Path | None, dict[Path, list[str]]] = defaultdict(lambda: defaultdict(list))
    for file in files:
        if _BUILT_FILES.fullmatch(os.path.basename(file)):
            continue
        folder = Path(file).parent.resolve()
        for path in {folder / Path(file).name, Path(file).resolve()}:
            if path.parent not in clones:
                clones[path.parent] = next(filter(_is_clone, path.parents), None)
            clone = clones[path.parent]
            if clone or path.is_relative_to(top):
                by_clone[clone][path].append(file)
    ignored: set[str] = set()
    for clone, paths in by_clone.items():
        ignored.update(file for path in _ask_git(clone or top, paths) for file in paths[path])
    # A folder's .gitignore also holds for a clone inside it.
    for clone, paths in by_clone.items():
        if clone and clone != top and clone.is_relative_to(top):
            outer = next(filter(_is_clone, clone.parents), top)
            if _ask_git(outer, [clone]):
                ignored.update(file for own in paths.values() for file in own)
    with_other_files = {step for file in files if file not in ignored for step in _list_steps(file)}
    wanted = set(named) - with_other_files
    return [file for file in files if file in ignored and wanted.isdisjoint(_list_steps(file))]


def _is_clone(folder: Path) -> bool:
    return os.path.isfile(folder / ".git") or os.path.isfile(folder / ".git/HEAD")


def _ask_git(root: Path, paths: Collection[Path]) -> list[Path]:
    """Return the paths that git ignores in a clone, or would if the folder were one."""
    is_clone = _is_clone(root)
    if not is_clone:
        folders = {folder for path in paths for folder in path.parents if folder.is_relative_to(root)}
        if not any(os.path.exists(folder / ".gitignore") for folder in folders):
            return []
    problem = "git is not installed"
    if shutil.which("git"):
        names = b"".join(b"./%b\0" % os.fsencode(path.relative_to(root)) for path in paths)
        with tempfile.TemporaryDirectory() as empty:
            git = ["git"]
            if not is_clone:
                subprocess.run(["git", "init", "--bare", empty], capture_output=True)
                git += [f"--git-dir={empty}", "--work-tree=."]
            done = subprocess.run(
                [*git, "check-ignore", "--stdin", "-z"], cwd=root, input=names, capture_output=True
            )
        if done.returncode in (0, 1):  # 1 means that none is ignored
            return [root / os.fsdecode(name) for name in done.stdout.split(b"\0") if name]
        problem = " ".join(done.stderr.decode(errors="replace").split())
    raise LaunchError(
        f"--setup cannot tell which files of {root} git ignores ({problem})",
        "those stay on this machine, since they often hold passwords",
        "make `git status` run there",
    )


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

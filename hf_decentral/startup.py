"""Restart a launcher's worker through ``hf_decentral.run`` if it was launched with decentralized settings.

The wheel installs ``startup.pth`` in site-packages, and Python reads it before the script. In what may be a
worker it executes this file by its path, so this file must not import torch or the rest of the package.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

SWITCH = "HF_DECENTRAL_AUTORUN"
_MARKER = "HF_DECENTRAL_RUNNING"
# Both patterns are loose on purpose: a misspelt name must reach the settings parser, which reports it.
_VARIABLE = re.compile("DECENTRAL_(?:TOP|AV|ALG|BAL|LIGH|OPTIM)")
_SETTING = re.compile(
    r"^[^#\n]*?(?<![\w-])(?:(?:hf.?)?dece[a-z]*[-_. ]?)?(?:topo|aver|algo|bala|lighth)[\w-]*[\"']?\s*:",
    re.I | re.M,
)
_OWN_IMPORT = re.compile(r"^\s*(?:from|import) hf_decentral\b", re.M)
_OWN_SETUP = re.compile(
    r"^[^#\n]*\b(?:Decentralized(?:Plugin|\w*Trainer)|decentralize|(?:Coded|Quantized)AllReduce)\b", re.M
)
_NOT_TRAINING = re.compile(r"(?:hf.decentral|accelerate|torchrun|torch\.distributed|pip3?)(?:$|\.(?!py$))")
# The flags of `accelerate launch` that take no value. Its own parser would import torch.
ACCELERATE_SWITCHES = frozenset(
    "h help q quiet cpu multi_gpu tpu enable_cpu_affinity dynamo_use_fullgraph dynamo_use_dynamic "  # noqa: SIM905
    "dynamo_use_regional_compilation use_deepspeed use_fsdp use_parallelism_config use_megatron_lm "
    "same_network m module no_python tpu_cluster no_tpu_cluster tpu_use_sudo downcast_bf16 "
    "fp8_use_autocast_during_eval debug".split()
)


class PythonCommand(NamedTuple):
    """The parsed command line of a Python interpreter that runs a script or a module."""

    flags: list[str]
    is_module: bool
    program: str
    arguments: list[str]


def parse_python_command(argv: Sequence[str]) -> PythonCommand | None:
    """Parse ``python``'s arguments into interpreter flags, script or module, and script arguments; return
    None for ``-c`` and standard input.
    """
    flags, rest = [], list(argv)
    while rest and rest[0].startswith("-") and rest[0] != "-":
        word = rest.pop(0)
        option = re.fullmatch(r"(-[a-zA-Z]*?)([cmWX])(.*)", word, re.S)
        if option is None:
            takes_value = word == "--check-hash-based-pycs" and rest
            flags += [word, rest.pop(0)] if takes_value else [word] * (word != "--")
            continue
        before, letter, value = option.groups()
        if letter == "c" or not (value or rest):
            return None
        value = value or rest.pop(0)
        if letter == "m":
            return PythonCommand(flags + [before] * (before != "-"), True, value, rest)
        flags += [before + letter, value]
    return PythonCommand(flags, False, rest[0], rest[1:]) if rest and rest[0] != "-" else None


# ---- the file of `accelerate launch` ----


def find_launcher_config() -> Path | None:
    """Return the config file of the ``accelerate launch`` that started this process, or the default one.

    The launcher does not tell its workers the file's name, so it is read from the parent processes' command
    lines. Under mpirun, SLURM or a notebook the launcher is not a parent; set ``DECENTRAL_CONFIG=file``
    there, which works everywhere.
    """
    for words, folder in _list_parent_commands():
        flags = _extract_launcher_flags(words)
        if flags is not None:
            return _find_config_file(flags, folder)
    return None


def _list_parent_commands() -> list[tuple[list[str], Path]]:
    """Return the command line and working directory of each parent process, nearest first."""
    return _read_parent_commands(os.getpid(), os.getppid())


@cache  # settings are resolved several times for each Trainer
def _read_parent_commands(pid: int, parent_pid: int) -> list[tuple[list[str], Path]]:
    import psutil

    found = []
    with suppress(psutil.Error):
        for parent in psutil.Process(pid).parents():
            with suppress(psutil.Error, OSError):
                found.append((parent.cmdline(), Path(parent.cwd())))
    return found


def _extract_launcher_flags(argv: Sequence[str]) -> list[str] | None:
    """Return what follows ``accelerate launch`` on a command line, or None for another program."""
    for k, word in enumerate(argv[:5]):
        program, rest = Path(word).name.removesuffix(".exe"), list(argv[k + 1 :])
        if program == "accelerate" or word == "accelerate.commands.accelerate_cli":
            return rest[1:] if rest[:1] == ["launch"] else None
        module = word.replace("\\", "/").removesuffix(".py").replace("/", ".")
        if program == "accelerate-launch" or module.endswith("accelerate.commands.launch"):
            return rest
        if program == "trl" and "--accelerate_config" in rest[:-1]:  # it calls the launcher as a function
            named = rest[rest.index("--accelerate_config") + 1]
            return ["--config_file", named] if Path(named).suffix else None  # else one of its own
    return None


def _find_config_file(flags: Sequence[str], folder: Path) -> Path | None:
    """Return the launcher's ``--config_file``, or the default file. The script's own flags are ignored."""
    given, words = None, iter(flags)
    for word in words:
        if not word.startswith("-"):
            break
        flag, equals, value = word.partition("=")
        name = flag.lstrip("-").replace("-", "_")
        if not equals and name not in ACCELERATE_SWITCHES:
            value = next(words, "")
        if name == "config_file":
            given = value
    if given:
        return folder / given
    home = os.environ.get(
        "HF_HOME", os.path.join(os.environ.get("XDG_CACHE_HOME", "~/.cache"), "huggingface")
    )
    default = Path(os.path.expanduser(home), "accelerate", "default_config.yaml")
    return default if default.is_file() else None


# ---- the hook ----


def mark_worker_as_already_wrapped() -> None:
    """Record in the environment that this worker already runs under ``hf_decentral.run``, so that the
    start-up hook restarts neither it nor its helper processes.
    """
    os.environ[_MARKER] = _get_worker_id()


def _get_worker_id() -> str:
    return f"{os.environ.get('LOCAL_RANK', '0')}:{os.environ.get('TORCHELASTIC_ERROR_FILE', '')}"


def _read_ascii_characters(path: str) -> str | None:
    """Return the ASCII characters of a UTF-8 or UTF-16 file, for searching; None if it is unreadable."""
    with suppress(OSError):
        if Path(path).is_file():  # reading a pipe would take its content from the worker
            return Path(path).read_bytes().replace(b"\0", b"").decode("ascii", errors="ignore")
    return None


def _has_decentral_settings() -> bool:
    """Return whether this process is a worker whose environment or config file has decentralized settings."""
    ranked, by_accelerate = "LOCAL_RANK" in os.environ, "ACCELERATE_MIXED_PRECISION" in os.environ
    # A single process of `accelerate launch` has no rank.
    if not ranked and not any(
        _extract_launcher_flags(words) is not None for words, _ in _list_parent_commands()[:1]
    ):
        return False
    if any(value and _VARIABLE.match(name) for name, value in os.environ.items()):
        return True
    files = [os.environ.get("DECENTRAL_CONFIG") or None, find_launcher_config() if by_accelerate else None]
    texts = [_read_ascii_characters(str(path)) for path in files if path is not None]
    return any(text is None or _SETTING.search(text) for text in texts)


def _script_already_uses_decentral(command: PythonCommand) -> bool:
    """Return whether the command's script imports hf_decentral and sets up training itself, so that the
    interpreter start-up hook must not restart it through ``hf_decentral.run``.
    """
    source = "" if command.is_module else _read_ascii_characters(command.program) or ""
    return bool(_OWN_IMPORT.search(source) and _OWN_SETUP.search(source))


def _is_spawned_by_training_script(command: PythonCommand) -> bool:
    """Return whether the training script itself, not a launcher, started this worker, as Lightning does.
    Worker 0 is then the user's original process, which this package's interpreter start-up hook did not
    redirect.
    """
    parents = [] if "TORCHELASTIC_RUN_ID" in os.environ else _list_parent_commands()
    first = parse_python_command(parents[0][0][1:]) if parents else None
    return first is not None and Path(first.program).name == Path(command.program).name


def build_reexec_arguments(argv: Sequence[str]) -> list[str] | None:
    """Return the interpreter arguments that restart this process through ``hf_decentral.run``; None if it
    should run unchanged.
    """
    if os.environ.get(SWITCH, "").lower() in ("0", "false", "no", "off"):
        return None
    command = parse_python_command(argv)
    if command is None or _NOT_TRAINING.match(Path(command.program).name):
        return None
    if (
        os.environ.get(_MARKER) == _get_worker_id()
        or not _has_decentral_settings()
        or _script_already_uses_decentral(command)
    ):
        return None
    named = [*["-m"] * command.is_module, command.program]
    if _is_spawned_by_training_script(command):
        sys.stderr.write(
            "hf_decentral: the DECENTRAL_* settings are not used, since the script starts its own workers. "
            f"Start it with `python -m hf_decentral.run {' '.join(named)}`.\n"
        )
        return None
    return [*command.flags, "-m", "hf_decentral.run", *named, *command.arguments]


if __name__ == "startup_hook" and (redirected := build_reexec_arguments(sys.orig_argv[1:])):
    os.execv(sys.executable, [sys.executable, *redirected])

"""Find the launcher that started this process, and its config file."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from itertools import pairwise
from pathlib import Path

from hf_decentral.hook.command import PythonCommand, parse_python_command

# These flags of `accelerate launch` take no value. They are listed here because its parser imports torch.
ACCELERATE_SWITCHES = frozenset(
    "h help q quiet cpu multi_gpu tpu enable_cpu_affinity dynamo_use_fullgraph dynamo_use_dynamic "  # noqa: SIM905
    "dynamo_use_regional_compilation use_deepspeed use_fsdp use_parallelism_config use_megatron_lm "
    "same_network m module no_python tpu_cluster no_tpu_cluster tpu_use_sudo downcast_bf16 "
    "fp8_use_autocast_during_eval debug use_xpu".split()
)
_TRL_CONFIG_PATTERN = re.compile(r"^(?:accelerate_config|config_file):\s+([\"']?)(.+?)\1\s*(?: #.*)?$", re.M)


def find_launcher_config() -> Path | None:
    """Return the config file of the ``accelerate launch`` that started this process, or the default one.

    The launcher does not tell its workers the file's name, so it is read from the parent processes' command
    lines. Under mpirun, SLURM or a notebook the launcher is not a parent; set ``DECENTRAL_CONFIG=file``
    there, which works everywhere.
    """
    for words, folder in list_parent_commands():
        flags = extract_launcher_flags(words, folder)
        if flags is not None:
            return _find_config_file(flags, folder)
    return None


def list_parent_commands() -> list[tuple[list[str], Path]]:
    """Return the command line and working directory of each parent process, nearest first."""
    return _read_parent_commands(os.getpid(), os.getppid())


# Each Trainer resolves its settings several times. The process ids keep a fork from reusing the result.
@cache
def _read_parent_commands(pid: int, parent_pid: int) -> list[tuple[list[str], Path]]:
    if sys.platform != "linux":
        return _read_parent_commands_without_proc()

    commands = []
    with suppress(OSError):  # A parent may have ended, or be hidden from this user.
        pid = _read_parent_pid(pid)
        while pid:
            process_folder = Path("/proc", str(pid))
            with suppress(OSError):  # Another user's process cannot be read.
                line = os.fsdecode((process_folder / "cmdline").read_bytes()).rstrip("\0")
                # A process that sets its title joins the words by spaces.
                separator = "\0" if "\0" in line else " "
                commands.append((line.split(separator), (process_folder / "cwd").readlink()))
            pid = _read_parent_pid(pid)
    return commands


def _read_parent_pid(pid: int) -> int:
    # The file begins with "PID (NAME) STATE PARENT_PID", and the name may contain spaces and parentheses.
    after_name = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2]
    return int(after_name.split()[1])


def _read_parent_commands_without_proc() -> list[tuple[list[str], Path]]:
    import psutil  # The standard library cannot list parent processes on macOS or Windows.

    commands = []
    with suppress(psutil.Error):
        for parent in psutil.Process().parents():
            with suppress(psutil.Error, OSError):
                commands.append((parent.cmdline(), Path(parent.cwd())))
    return commands


def extract_launcher_flags(argv: Sequence[str], folder: Path = Path()) -> list[str] | None:
    """Return what follows ``accelerate launch`` in a command that runs in a folder; None for another one."""
    for index, word in enumerate(argv[:5]):
        program = Path(word).name.removesuffix(".exe")
        rest = list(argv[index + 1 :])
        if program == "accelerate" or word == "accelerate.commands.accelerate_cli":
            return rest[1:] if rest[:1] == ["launch"] else None
        module = word.replace("\\", "/").removesuffix(".py").replace("/", ".")
        if program == "accelerate-launch" or module.endswith("accelerate.commands.launch"):
            return rest
        # TRL's command calls the launcher as a function, so no parent process is `accelerate launch`.
        if program == "trl":
            return _extract_trl_flags(rest, folder)
    return None


def _extract_trl_flags(words: list[str], folder: Path) -> list[str] | None:
    """Return the config file that TRL passes to the launcher, from its flags or from its own ``--config``."""
    values = dict(pairwise(part for word in words for part in word.split("=", 1)))
    config = values.get("--accelerate_config") or values.get("--config_file")
    if not config and "--config" in values:
        with suppress(OSError):
            text = (folder / values["--config"]).read_text("utf-8-sig", "replace")
            found = _TRL_CONFIG_PATTERN.search(text)
            config = found and found[2]
    if not config:
        return []
    # Any other name stands for one of the files that come with TRL.
    return ["--config_file", config] if Path(config).suffix or (folder / config).is_file() else None


def _find_config_file(flags: Sequence[str], folder: Path) -> Path | None:
    """Return the launcher's ``--config_file``, or the default file. The script's own flags are ignored."""
    config_file = None
    words = iter(flags)
    for word in words:
        if not word.startswith("-"):
            break
        flag, equals, value = word.partition("=")
        name = flag.lstrip("-").replace("-", "_")
        if not equals and name not in ACCELERATE_SWITCHES:
            value = next(words, "")
        if name == "config_file":
            config_file = value
    return folder / config_file if config_file else find_default_launcher_config()


def find_default_launcher_config() -> Path | None:
    """Return the file that ``accelerate config`` has written, if there is one."""
    cache_home = os.environ.get("XDG_CACHE_HOME", "~/.cache")
    hf_home = os.environ.get("HF_HOME", os.path.join(cache_home, "huggingface"))
    default_file = Path(os.path.expanduser(hf_home), "accelerate", "default_config.yaml")
    return default_file if default_file.is_file() else None


def is_spawned_by_training_script(command: PythonCommand) -> bool:
    """Return whether the training script itself, not a launcher, started this worker, as Lightning does.

    Worker 0 is then the process that the user started, which the hook did not restart.
    """
    if "TORCHELASTIC_RUN_ID" in os.environ:
        return False
    parents = list_parent_commands()
    if not parents:
        return False
    parent_argv, _ = parents[0]
    parent = parse_python_command(parent_argv[1:])
    return parent is not None and Path(parent.program).name == Path(command.program).name

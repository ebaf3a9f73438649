"""Restart a script through ``hf_decentral.run`` if it has ``--optim accumadam``, or a launcher's settings.

Python runs ``hf_decentral_startup`` from site-packages before the script. In what may be a worker, that
executes this file by its path, and other packages may not be on the path yet: use only the standard library.
"""

from __future__ import annotations

import ast
import atexit
import json
import os
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

SWITCH = "HF_DECENTRAL_AUTORUN"
# Of the launcher's environment, DeepSpeed passes only a few prefixes on to other nodes. PYTHON is one.
_FORWARDED = "PYTHON_HF_DECENTRAL_SETTINGS"
_MARKER = "HF_DECENTRAL_RUNNING"
# The settings that change a run by themselves; any other one alone gets a warning. The patterns are loose
# on purpose: a misspelt name must reach the settings parser, which reports it.
_VARIABLE = re.compile("DECENTRAL_(?:TOP|AV|ALG|BAL|LIGH|LOOK|OPTIM|SAME)")
_SETTING = re.compile(
    r"^[^#\n]*?(?<![\w-])(?:(?:hf.?)?dece[a-z]*[-_. ]?)?(?:topo|aver|algo|bala|lighth|look.?a|same.?b)"
    r"[\w-]*[\"']?\s*:",
    re.I | re.M,
)
_OPTIM_SETTING = re.compile(r"^[^#\n]*?(?<![\w-])(?:decentral_optim\w*|optim)[\"']?\s*:", re.M)
_ANY_SETTING = re.compile(r"^[^#\n]*\bdecentral_\w+[\"']?\s*:", re.M)
_OWN_SETUP = re.compile(r"Decentralized(?:Plugin|\w*Trainer)|decentralize|(?:Coded|Quantized)AllReduce")
_ACCUMADAM_NAMES = ("accumadam", "accumadamw")
_OWN_OPTIMIZER = re.compile(r"hf_decentral|AccumAdam")
_NOT_TRAINING = re.compile(
    r"(?:hf.decentral|accelerate|deepspeed|torchrun|torch\.distributed|pip3?)(?:$|\.(?!py$))"
)
# The flags of `accelerate launch` that take no value. Its own parser would import torch.
ACCELERATE_SWITCHES = frozenset(
    "h help q quiet cpu multi_gpu tpu enable_cpu_affinity dynamo_use_fullgraph dynamo_use_dynamic "  # noqa: SIM905
    "dynamo_use_regional_compilation use_deepspeed use_fsdp use_parallelism_config use_megatron_lm "
    "same_network m module no_python tpu_cluster no_tpu_cluster tpu_use_sudo downcast_bf16 "
    "fp8_use_autocast_during_eval debug use_xpu".split()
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
    flags = []
    rest = list(argv)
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
    if sys.platform != "linux":
        return _read_parent_commands_without_proc()
    found = []
    with suppress(OSError):  # a parent has ended, or is hidden
        while pid := _read_parent_pid(pid):
            process = Path("/proc", str(pid))
            with suppress(OSError):  # it is another user's
                line = os.fsdecode((process / "cmdline").read_bytes()).rstrip("\0")
                # A process that sets its title joins the words by spaces.
                found.append((line.split("\0" if "\0" in line else " "), (process / "cwd").readlink()))
    return found


def _read_parent_pid(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])


def _read_parent_commands_without_proc() -> list[tuple[list[str], Path]]:
    import psutil  # the standard library has no way on macOS or Windows

    found = []
    with suppress(psutil.Error):
        for parent in psutil.Process().parents():
            with suppress(psutil.Error, OSError):
                found.append((parent.cmdline(), Path(parent.cwd())))
    return found


def _extract_launcher_flags(argv: Sequence[str]) -> list[str] | None:
    """Return what follows ``accelerate launch`` on a command line, or None for another program."""
    for k, word in enumerate(argv[:5]):
        program = Path(word).name.removesuffix(".exe")
        rest = list(argv[k + 1 :])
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
    given = None
    words = iter(flags)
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


# ---- DeepSpeed's launcher ----

_PRINT_SETTINGS = """
import json
from hf_decentral.errors import exit_without_traceback
from hf_decentral.job.config.sources import read_settings_as_variables
with exit_without_traceback():
    print(json.dumps(read_settings_as_variables()))
"""


def _is_deepspeed_runner(command: PythonCommand) -> bool:
    return Path(command.program).name in ("deepspeed", "ds", "deepspeed.launcher.runner")


def _pack_settings_for_nodes() -> None:
    """Put all settings into one variable, since the workers of pdsh see neither ours nor the launch file."""
    import subprocess

    if not _find_settings(is_launched=True):
        return
    # The files need YAML, which this interpreter cannot import yet.
    read = subprocess.run([sys.executable, "-c", _PRINT_SETTINGS], stdout=subprocess.PIPE, check=False)
    if read.returncode:
        os._exit(1)  # it has said why
    os.environ[_FORWARDED] = read.stdout.splitlines()[-1].hex()  # a shell will read it


def _unpack_settings() -> None:
    """Set the variables that DeepSpeed's launcher has passed on, and those that torchrun would set."""
    if packed := os.environ.get(_FORWARDED):
        os.environ.pop("DECENTRAL_CONFIG", None)  # this node may lack the file, whose settings follow
        os.environ.update(json.loads(bytes.fromhex(packed)))
        os.environ[_FORWARDED] = ""
    for ours, theirs in (("LOCAL_WORLD_SIZE", "LOCAL_SIZE"), ("GROUP_RANK", "CROSS_RANK")):
        if "CROSS_SIZE" in os.environ and theirs in os.environ:
            os.environ.setdefault(ours, os.environ[theirs])


# ---- the processes of one worker ----


class WorkerMarker(NamedTuple):
    """What a worker tells the programs that it starts, or becomes by ``exec``, through the environment.

    Attributes:
        worker: identifies the rank and its launch.
        pid: the process that wrote the marker.
        first_pid: the process that the launcher started.
        options: the flags of ``hf_decentral.run``; None if the script runs as written.
        receipt: a file that a subprocess creates when it trains in place of the first process.
        holds_rank: whether the process is the one that trains, so that its subprocesses are only helpers.
    """

    worker: str
    pid: int
    first_pid: int
    options: dict[str, str] | None
    receipt: str
    holds_rank: bool = False

    @property
    def is_subprocess(self) -> bool:
        """Whether another script of this worker started the process."""
        return self.pid != self.first_pid


def _get_worker_id() -> str:
    return f"{os.environ.get('LOCAL_RANK', '0')}:{os.environ.get('TORCHELASTIC_ERROR_FILE', '')}"


def _read_marker() -> WorkerMarker | None:
    with suppress(KeyError, ValueError, TypeError):
        marker = WorkerMarker(*json.loads(os.environ[_MARKER]))
        if marker.worker == _get_worker_id():
            return marker
    return None


def mark_worker(options: Mapping[str, str] | None) -> WorkerMarker:
    """Record in the environment that this process runs a worker's script, and with which options."""
    receipt = os.path.join(os.environ.get("TMPDIR") or "/tmp", f"hf-decentral-{os.urandom(16).hex()}")
    flags = None if options is None else dict(options)
    marker = WorkerMarker(_get_worker_id(), os.getpid(), os.getpid(), flags, os.path.abspath(receipt))
    if (earlier := _read_marker()) and earlier.options is not None:
        marker = marker._replace(first_pid=earlier.first_pid, receipt=earlier.receipt)
    os.environ[_MARKER] = json.dumps(marker)
    return marker


def is_script_patched() -> bool:
    """Return whether this worker's script runs through ``hf_decentral.run``."""
    marker = _read_marker()
    return marker is not None and marker.options is not None


def mark_as_training_process(holds_rank: bool) -> None:
    """Record whether this process is the one of its worker that trains."""
    if marker := _read_marker():
        os.environ[_MARKER] = json.dumps(marker._replace(holds_rank=holds_rank))
        if holds_rank and marker.is_subprocess:
            with suppress(OSError):
                Path(marker.receipt).touch(exist_ok=False)


# ---- the hook ----


def _read_ascii_characters(path: str) -> str | None:
    """Return the ASCII characters of a UTF-8 or UTF-16 file, for searching; None if it is unreadable."""
    with suppress(OSError):
        if Path(path).is_file():  # reading a pipe would take its content from the worker
            text = Path(path).read_bytes().replace(b"\0", b"").decode("ascii", errors="ignore")
            return text.replace("\r", "\n")  # YAML takes either as the end of a line
    return None


def _find_settings(is_launched: bool = False) -> dict[str, bool]:
    """Return a worker's variables and files that hold settings, and whether each asks for a restart."""
    ranked = "LOCAL_RANK" in os.environ
    by_accelerate = any(name.startswith("ACCELERATE_") for name in os.environ)
    ranked = ranked or is_launched or _FORWARDED in os.environ  # mpirun and srun set no LOCAL_RANK
    # A single process of `accelerate launch` has no rank.
    if not ranked and not any(
        _extract_launcher_flags(words) is not None for words, _ in _list_parent_commands()[:1]
    ):
        return {}
    names = [name for name, value in os.environ.items() if value and name.startswith("DECENTRAL_")]
    found = {name: bool(_VARIABLE.match(name)) for name in names}
    files = [os.environ.get("DECENTRAL_CONFIG"), find_launcher_config() if by_accelerate else None]
    for path in map(str, filter(None, files)):
        text = _read_ascii_characters(path)
        if text is None or _SETTING.search(text) or _OPTIM_SETTING.search(text):
            found[path] = True
        elif _ANY_SETTING.search(text):
            found[path] = False
    return found


def _names_optimizer(place: str) -> bool:
    """Return whether a variable or file of :func:`_find_settings` chooses the optimizer."""
    return place == "DECENTRAL_OPTIM" or bool(_OPTIM_SETTING.search(_read_ascii_characters(place) or ""))


def _list_script_names(command: PythonCommand) -> tuple[list[str], list[str]]:
    """Return the names that a script imports, and those that it uses; none if it mentions nothing of ours."""
    if command.is_module or not _OWN_OPTIMIZER.search(_read_ascii_characters(command.program) or ""):
        return [], []
    try:
        nodes = list(ast.walk(ast.parse(Path(command.program).read_bytes())))
    except (SyntaxError, ValueError):
        return [], []
    imported = [node.name for node in nodes if isinstance(node, ast.alias)]
    imported += [node.module or "" for node in nodes if isinstance(node, ast.ImportFrom)]
    used = [node.attr for node in nodes if isinstance(node, ast.Attribute)]
    return imported, used + [node.id for node in nodes if isinstance(node, ast.Name)]


def _script_already_uses_decentral(command: PythonCommand) -> bool:
    """Return whether the script imports hf_decentral and names something with which it sets up training.

    Such a script may need the stock classes beside ours, so this must be known before its first import.
    """
    imported, used = _list_script_names(command)
    is_imported = any(name.partition(".")[0] == "hf_decentral" for name in imported)
    return is_imported and any(map(_OWN_SETUP.fullmatch, imported + used))


def find_optim_flag(arguments: Sequence[str]) -> str:
    """Return the value of the last ``--optim`` among a script's arguments, or an empty string."""
    words = [part for word in arguments for part in word.split("=", word.startswith("--optim="))]
    return dict(pairwise(words)).get("--optim", "")


def _needs_accumadam(command: PythonCommand) -> bool:
    """Return whether a training script has ``--optim accumadam``, and no such optimizer of its own."""
    # Our other optimizers' names, such as dsgd, also occur in programs that have nothing to do with us.
    if find_optim_flag(command.arguments).lower() not in _ACCUMADAM_NAMES:
        return False
    # A command such as deepspeed only passes the flag on to the script or module that it starts.
    names_program = any(word.endswith(".py") or word in ("-m", "--module") for word in command.arguments)
    if names_program and not command.program.endswith(".py") and "LOCAL_RANK" not in os.environ:
        return False
    imported, used = _list_script_names(command)
    return _is_source_or_module(command) and not any(map(_OWN_OPTIMIZER.search, imported + used))


def _is_spawned_by_training_script(command: PythonCommand) -> bool:
    """Return whether the training script itself, not a launcher, started this worker, as Lightning does.
    Worker 0 is then the user's original process, which this package's interpreter start-up hook did not
    redirect.
    """
    parents = [] if "TORCHELASTIC_RUN_ID" in os.environ else _list_parent_commands()
    first = parse_python_command(parents[0][0][1:]) if parents else None
    return first is not None and Path(first.program).name == Path(command.program).name


def _is_switched_off() -> bool:
    return os.environ.get(SWITCH, "").lower() in ("0", "false", "no", "off")


def build_reexec_arguments(argv: Sequence[str]) -> list[str] | None:
    """Return the interpreter arguments that restart this process through ``hf_decentral.run``; None if it
    should run unchanged.
    """
    if _is_switched_off():
        return None
    command = parse_python_command(argv)
    if command is not None and _is_deepspeed_runner(command):
        _pack_settings_for_nodes()
        return None
    _unpack_settings()
    if command is None or _NOT_TRAINING.match(Path(command.program).name):
        return None
    marker = _read_marker()
    if marker and marker.holds_rank and marker.pid != os.getpid():
        return None
    inherited = marker.options if marker else None
    settings = _find_settings() if inherited is None else {}
    if inherited is None and _needs_accumadam(command):
        settings["--optim"] = True
    if not (settings if inherited is None else _is_source_or_module(command)):
        return None
    # Whatever the script does, only the patches replace its optimizer, or use our launcher's network.
    needs_patches = "HF_DECENTRAL_LAUNCH" in os.environ or any(map(_names_optimizer, settings))
    if not needs_patches and _script_already_uses_decentral(command):
        mark_worker(None)
        mark_as_training_process(True)
        return None
    named = [*["-m"] * command.is_module, command.program]
    if inherited is None and not any(settings.values()):
        mark_worker(None)
        return None
    if inherited is None and _is_spawned_by_training_script(command):
        sys.stderr.write(
            "hf_decentral: the DECENTRAL_* settings are not used, since the script starts its own workers. "
            f"Start it with `python -m hf_decentral.run {' '.join(named)}`.\n"
        )
        return None
    options = [f"--{name}={value}" for name, value in (inherited or {}).items()]
    return [*command.flags, "-m", "hf_decentral.run", *options, *named, *command.arguments]


def _is_source_or_module(command: PythonCommand) -> bool:
    """Return False for a folder, an archive or bytecode, which only Python itself can run."""
    from zipfile import is_zipfile

    path = Path(command.program)
    return command.is_module or (path.is_file() and path.suffix != ".pyc" and not is_zipfile(path))


def _warn_if_settings_unread(places: Sequence[str]) -> None:
    """Warn at the end of a script that ran as written, unless it has read the settings or has failed."""
    was_read = getattr(sys.modules.get("hf_decentral.job.config.sources"), "has_resolved_settings", False)
    if not was_read and not hasattr(sys, "last_value") and not {"-h", "--help"} & {*sys.argv}:
        sys.stderr.write(
            f"hf_decentral: the script ran as written, and did not read the settings in {', '.join(places)}. "
            "To apply them, put `-m hf_decentral.run` before the script's name.\n"
        )


def describe_misspelt_optim(arguments: Sequence[str]) -> str:
    """Return a hint if ``--optim`` is nearly our optimizer's name. The script may still know that name."""
    given = find_optim_flag(arguments)
    if not given or given.lower() in _ACCUMADAM_NAMES or _is_switched_off():
        return ""
    from difflib import get_close_matches

    near = get_close_matches(given.lower(), _ACCUMADAM_NAMES, n=1, cutoff=0.8)
    if not near:
        return ""
    return f"hf_decentral: --optim {given} is not one of our optimizers. Did you mean {near[0]}?\n"


def _run_hook() -> None:
    is_first = _read_marker() is None
    if redirected := build_reexec_arguments(sys.orig_argv[1:]):
        os.execv(sys.executable, [sys.executable, *redirected])
    if is_first and _read_marker() and os.environ.get("LOCAL_RANK", "0") in ("0", "-1"):
        atexit.register(_warn_if_settings_unread, list(_find_settings()))
    hint = describe_misspelt_optim(sys.orig_argv)
    if hint and os.environ.get("LOCAL_RANK", "0") in ("0", "-1"):
        sys.stderr.write(hint)
        atexit.register(sys.stderr.write, hint)  # a parser's error buries the first one in its usage text


if __name__ == "startup_hook":  # editable installs of earlier versions use this name too
    try:
        _run_hook()
    except Exception as error:  # Python would go on, and the script would train without its settings
        sys.stderr.write(
            f"hf_decentral: the start-up hook failed ({error!r}), so this worker cannot get its settings. "
            f"Put `-m hf_decentral.run` before the script's name, or set {SWITCH}=0 to run it as written.\n"
        )
        os._exit(1)  # SystemExit would be shown as a crash of the interpreter

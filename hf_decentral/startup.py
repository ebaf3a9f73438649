"""Restart a script through ``hf_decentral.run`` if it has ``--optim accumadam``, a launcher's settings, or a
Trainer that is to resume.

Python runs ``hf_decentral_startup`` from site-packages before the script. If the process may be a worker,
that module executes this file by its path. Other packages may not be importable yet, so use only the standard
library. :func:`build_reexec_arguments` makes the decision.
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
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

SWITCH = "HF_DECENTRAL_AUTORUN"
# DeepSpeed's launcher forwards only variables with certain prefixes to other nodes. PYTHON is one of those.
_FORWARDED_VARIABLE = "PYTHON_HF_DECENTRAL_SETTINGS"
_MARKER_VARIABLE = "HF_DECENTRAL_RUNNING"
_RESUME_VARIABLE = "HF_DECENTRAL_RESUME"

# The next three patterns match the settings that change a run by themselves, and so cause a restart. They are
# loose on purpose: a misspelt name must reach the settings parser, which reports it.
_RESTART_VARIABLE_PATTERN = re.compile("DECENTRAL_(?:METH|TOP|AV|ALG|BAL|LIGH|LOOK|OPTIM|SAME)")
_RESTART_KEY_PATTERN = re.compile(
    r"^[^#\n]*?(?<![\w-])(?:(?:hf.?)?dece[a-z]*[-_. ]?)?"
    r"(?:meth|topo|aver|algo|bala|lighth|look.?a|same.?b)[\w-]*[\"']?\s*:",
    re.I | re.M,
)
_OPTIM_KEY_PATTERN = re.compile(
    r"^[^#\n]*?(?<![\w-])(?:(?:decentral_optim\w*|optim)[\"']?\s*:|(?:decentral_)?method\W+(?i:gossip))", re.M
)
# Any other setting causes no restart, but a warning if the script never reads it.
_ANY_KEY_PATTERN = re.compile(r"^[^#\n]*\bdecentral_\w+[\"']?\s*:", re.M)

# A script that uses one of these names sets up decentralized training itself.
_SETUP_NAME_PATTERN = re.compile(r"Decentralized(?:Plugin|\w*Trainer)|decentralize|QuantizedAllReduce")
_TRAINER_LIBRARIES = {"transformers", "trl", "sentence_transformers", "unsloth"}
_ACCUMADAM_NAMES = ("accumadam", "accumadamw")
_PACKAGE_OR_ACCUMADAM_PATTERN = re.compile(r"hf_decentral|AccumAdam")
_LAUNCHER_OR_TOOL_PATTERN = re.compile(
    r"(?:hf.decentral|accelerate|deepspeed|torchrun|torch\.distributed|pip3?)(?:$|\.(?!py$))"
)
# These flags of `accelerate launch` take no value. They are listed here because its parser imports torch.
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

    @property
    def program_words(self) -> list[str]:
        """The words that name the program on a command line: ``SCRIPT``, or ``-m MODULE``."""
        return ["-m", self.program] if self.is_module else [self.program]


def parse_python_command(argv: Sequence[str]) -> PythonCommand | None:
    """Split ``python``'s arguments into interpreter flags, the script or module, and its arguments.

    Return None for ``-c`` and for standard input.
    """
    flags = []
    remaining = list(argv)
    while remaining and remaining[0].startswith("-") and remaining[0] != "-":
        word = remaining.pop(0)
        # Only -c, -m, -W and -X take a value. Other letters may come before them, as in `-um package`.
        option = re.fullmatch(r"(-[a-zA-Z]*?)([cmWX])(.*)", word, re.S)
        if option is None:
            if word != "--":
                flags.append(word)
            if word == "--check-hash-based-pycs" and remaining:
                flags.append(remaining.pop(0))
            continue

        leading_flags, letter, value = option.groups()
        if letter == "c" or not (value or remaining):
            return None
        if not value:
            value = remaining.pop(0)
        if letter == "m":
            if leading_flags != "-":
                flags.append(leading_flags)
            return PythonCommand(flags, is_module=True, program=value, arguments=remaining)
        flags += [leading_flags + letter, value]

    if not remaining or remaining[0] == "-":
        return None
    return PythonCommand(flags, is_module=False, program=remaining[0], arguments=remaining[1:])


# ---- Finding the config file of `accelerate launch` ----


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


def _extract_launcher_flags(argv: Sequence[str]) -> list[str] | None:
    """Return what follows ``accelerate launch`` on a command line, or None for another program."""
    for index, word in enumerate(argv[:5]):
        program = Path(word).name.removesuffix(".exe")
        rest = list(argv[index + 1 :])
        if program == "accelerate" or word == "accelerate.commands.accelerate_cli":
            return rest[1:] if rest[:1] == ["launch"] else None
        module = word.replace("\\", "/").removesuffix(".py").replace("/", ".")
        if program == "accelerate-launch" or module.endswith("accelerate.commands.launch"):
            return rest
        # TRL's command calls the launcher as a function, so no parent process is `accelerate launch`.
        if program == "trl" and "--accelerate_config" in rest[:-1]:
            config = rest[rest.index("--accelerate_config") + 1]
            # A name without a suffix stands for one of the files that come with TRL.
            return ["--config_file", config] if Path(config).suffix else None
    return None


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


# ---- Passing the settings through DeepSpeed's launcher ----

_PRINT_SETTINGS_SCRIPT = """
import json
from hf_decentral.errors import exit_without_traceback
from hf_decentral.job.config.sources import read_settings_as_variables
with exit_without_traceback():
    print(json.dumps(read_settings_as_variables()))
"""


def _is_deepspeed_runner(command: PythonCommand) -> bool:
    return Path(command.program).name in ("deepspeed", "ds", "deepspeed.launcher.runner")


def _pack_settings_for_nodes() -> None:
    """Put all settings into one variable that DeepSpeed's launcher forwards.

    Workers that pdsh starts on other nodes see neither our variables nor the launch file.
    """
    import subprocess

    variables = {name: value for name, value in os.environ.items() if name.startswith(_RESUME_VARIABLE)}
    if _find_setting_sources(is_launcher=True):
        # Reading the files needs ruamel.yaml, which this interpreter cannot import yet.
        reader = subprocess.run(
            [sys.executable, "-c", _PRINT_SETTINGS_SCRIPT], stdout=subprocess.PIPE, check=False
        )
        if reader.returncode:
            os._exit(1)  # The subprocess has printed the error.
        variables |= json.loads(reader.stdout.splitlines()[-1])
    if variables:
        # The value passes through a shell, and hexadecimal digits need no quoting.
        os.environ[_FORWARDED_VARIABLE] = json.dumps(variables).encode().hex()


def _unpack_forwarded_settings() -> None:
    """Set the variables that DeepSpeed's launcher has passed on, and those that torchrun would set."""
    packed_settings = os.environ.get(_FORWARDED_VARIABLE)
    if packed_settings:
        # This node may lack the config file, and the packed settings include its content.
        os.environ.pop("DECENTRAL_CONFIG", None)
        os.environ.update(json.loads(bytes.fromhex(packed_settings)))
        os.environ[_FORWARDED_VARIABLE] = ""

    for torchrun_name, deepspeed_name in (("LOCAL_WORLD_SIZE", "LOCAL_SIZE"), ("GROUP_RANK", "CROSS_RANK")):
        if "CROSS_SIZE" in os.environ and deepspeed_name in os.environ:
            os.environ.setdefault(torchrun_name, os.environ[deepspeed_name])


# ---- Telling a worker's processes apart ----


class WorkerMarker(NamedTuple):
    """What a worker tells the programs that it starts, or becomes by ``exec``, through the environment.

    Attributes:
        worker: identifies the rank and its launch.
        pid: the process that wrote the marker.
        first_pid: the process that the launcher started.
        options: the flags of ``hf_decentral.run``; None if the script runs as written.
        receipt: a file that a subprocess creates when it trains in place of the first process.
        holds_rank: whether the process is the one that trains, so that its subprocesses run unpatched.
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
    """Return the marker in the environment; None if there is none, or if another worker wrote it."""
    with suppress(KeyError, ValueError, TypeError):
        marker = WorkerMarker(*json.loads(os.environ[_MARKER_VARIABLE]))
        if marker.worker == _get_worker_id():
            return marker
    return None


def mark_worker(options: Mapping[str, str] | None) -> WorkerMarker:
    """Record in the environment that this process runs a worker's script, and with which options."""
    receipt = os.path.join(os.environ.get("TMPDIR") or "/tmp", f"hf-decentral-{os.urandom(16).hex()}")
    marker = WorkerMarker(
        worker=_get_worker_id(),
        pid=os.getpid(),
        first_pid=os.getpid(),
        options=None if options is None else dict(options),
        receipt=os.path.abspath(receipt),
    )
    parent_marker = _read_marker()
    if parent_marker is not None and parent_marker.options is not None:
        marker = marker._replace(first_pid=parent_marker.first_pid, receipt=parent_marker.receipt)
    os.environ[_MARKER_VARIABLE] = json.dumps(marker)
    return marker


def is_script_patched() -> bool:
    """Return whether this worker's script runs through ``hf_decentral.run``."""
    marker = _read_marker()
    return marker is not None and marker.options is not None


def mark_as_training_process(holds_rank: bool) -> None:
    """Record whether this process is the one of its worker that trains."""
    marker = _read_marker()
    if marker is None:
        return
    os.environ[_MARKER_VARIABLE] = json.dumps(marker._replace(holds_rank=holds_rank))
    if holds_rank and marker.is_subprocess:
        with suppress(OSError):
            Path(marker.receipt).touch(exist_ok=False)


# ---- Looking at the settings and the script ----


def _read_ascii_characters(path: str) -> str | None:
    """Return the ASCII characters of a UTF-8 or UTF-16 file, for searching; None if it is unreadable."""
    with suppress(OSError):
        if Path(path).is_file():  # Reading a pipe would take its content from the worker.
            text = Path(path).read_bytes().replace(b"\0", b"").decode("ascii", errors="ignore")
            return text.replace("\r", "\n")  # YAML also ends a line at a carriage return.
    return None


def _is_started_by_launcher() -> bool:
    # The forwarded variable also counts, because mpirun and srun set no LOCAL_RANK.
    if "LOCAL_RANK" in os.environ or _FORWARDED_VARIABLE in os.environ:
        return True
    # With a single process, `accelerate launch` sets no rank either, so look at the parent's command line.
    parents = _list_parent_commands()
    if not parents:
        return False
    parent_argv, _ = parents[0]
    return _extract_launcher_flags(parent_argv) is not None


def _find_setting_sources(is_launcher: bool = False) -> dict[str, bool]:
    """Return the variables and files that hold a worker's settings, and whether each requires a restart."""
    if not is_launcher and not _is_started_by_launcher():
        return {}

    variables = [name for name, value in os.environ.items() if value and name.startswith("DECENTRAL_")]
    requires_restart = {name: bool(_RESTART_VARIABLE_PATTERN.match(name)) for name in variables}

    paths = []
    if os.environ.get("DECENTRAL_CONFIG"):
        paths.append(os.environ["DECENTRAL_CONFIG"])
    if any(name.startswith("ACCELERATE_") for name in os.environ):
        launcher_config = find_launcher_config()
        if launcher_config is not None:
            paths.append(str(launcher_config))
    for path in paths:
        text = _read_ascii_characters(path)
        # An unreadable file requires a restart too, so that the settings parser reports it.
        if text is None or _RESTART_KEY_PATTERN.search(text) or _OPTIM_KEY_PATTERN.search(text):
            requires_restart[path] = True
        elif _ANY_KEY_PATTERN.search(text):
            requires_restart[path] = False
    return requires_restart


def _has_optim_setting(source: str) -> bool:
    """Return whether a variable or file of :func:`_find_setting_sources` chooses the optimizer."""
    if source == "DECENTRAL_METHOD":
        return os.environ[source].strip().lower() == "gossip"
    return source == "DECENTRAL_OPTIM" or bool(
        _OPTIM_KEY_PATTERN.search(_read_ascii_characters(source) or "")
    )


def _list_script_identifiers(command: PythonCommand) -> tuple[list[str], list[str]]:
    """Return the names that a script imports, and those that it uses.

    Both lists are empty unless the script's text mentions hf_decentral or AccumAdam.
    """
    if command.is_module or not _PACKAGE_OR_ACCUMADAM_PATTERN.search(
        _read_ascii_characters(command.program) or ""
    ):
        return [], []
    try:
        nodes = list(ast.walk(ast.parse(Path(command.program).read_bytes())))
    except (SyntaxError, ValueError):
        return [], []

    imported = [node.name for node in nodes if isinstance(node, ast.alias)]
    imported += [node.module or "" for node in nodes if isinstance(node, ast.ImportFrom)]
    used = [node.attr for node in nodes if isinstance(node, ast.Attribute)]
    used += [node.id for node in nodes if isinstance(node, ast.Name)]
    return imported, used


def _script_already_uses_decentral(command: PythonCommand) -> bool:
    """Return whether the script imports hf_decentral and names something with which it sets up training.

    Such a script may need the stock classes beside ours, so this must be known before its first import.
    """
    imported, used = _list_script_identifiers(command)
    imports_package = any(name.partition(".")[0] == "hf_decentral" for name in imported)
    return imports_package and any(_SETUP_NAME_PATTERN.fullmatch(name) for name in imported + used)


def _uses_stock_trainer(command: PythonCommand) -> bool:
    """Return whether a script, or a module that it imports from its folder, names a stock Trainer."""
    root = Path.cwd() if command.is_module else Path(command.program).resolve().parent
    if command.is_module:
        pending = _find_module_files(root, f"{command.program}.__main__")
    else:
        pending = [Path(command.program)]
    seen = set(pending)
    packages = set()
    names = set()
    while pending:
        path = pending.pop()
        nodes = []
        with suppress(OSError, SyntaxError, ValueError):
            if path.is_file():  # Reading a pipe would take its content from Python.
                nodes = list(ast.walk(ast.parse(path.read_bytes())))
        for node in nodes:
            folder = root
            modules = []
            if isinstance(node, ast.Attribute):
                names.add(node.attr)
            elif isinstance(node, ast.Import):
                modules = [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                names.update(alias.name for alias in node.names)
                modules = [f"{node.module or ''}.{alias.name}" for alias in node.names]
                if node.level:
                    folder = path.joinpath(*[os.pardir] * node.level).resolve()
            for module in modules:
                packages.add(module.partition(".")[0])
                new_files = set(_find_module_files(folder, module)) - seen
                seen |= new_files
                pending += new_files

    if "hf_decentral" in packages and any(map(_SETUP_NAME_PATTERN.fullmatch, names)):
        return False
    return bool(packages & _TRAINER_LIBRARIES) and any(name.endswith("Trainer") for name in names)


def _find_module_files(folder: Path, module: str) -> list[Path]:
    """Return the source files inside a folder that importing a dotted name would run."""
    files = []
    for part in filter(None, module.split(".")):
        files += [folder / f"{part}.py", folder / part / "__init__.py"]
        folder /= part
    return [path for path in files if os.path.isfile(path)]


def find_optim_flag(arguments: Sequence[str]) -> str:
    """Return the value of the last ``--optim`` among a script's arguments, or an empty string."""
    words = []
    for argument in arguments:
        if argument.startswith("--optim="):
            words += argument.split("=", 1)
        else:
            words.append(argument)
    values = [value for flag, value in pairwise(words) if flag == "--optim"]
    return values[-1] if values else ""


def _needs_accumadam(command: PythonCommand) -> bool:
    """Return whether a training script has ``--optim accumadam``, and no such optimizer of its own."""
    # Our other optimizers' names, such as dsgd, also occur in programs that have nothing to do with us.
    if find_optim_flag(command.arguments).lower() not in _ACCUMADAM_NAMES:
        return False
    # A command such as deepspeed only passes the flag on to the script or module that it starts.
    starts_program = any(word.endswith(".py") or word in ("-m", "--module") for word in command.arguments)
    if starts_program and not command.program.endswith(".py") and "LOCAL_RANK" not in os.environ:
        return False
    imported, used = _list_script_identifiers(command)
    mentions_our_optimizer = any(_PACKAGE_OR_ACCUMADAM_PATTERN.search(name) for name in imported + used)
    return _is_source_or_module(command) and not mentions_our_optimizer


def _is_source_or_module(command: PythonCommand) -> bool:
    """Return False for a folder, an archive or bytecode, which only Python itself can run."""
    from zipfile import is_zipfile

    path = Path(command.program)
    return command.is_module or (path.is_file() and path.suffix != ".pyc" and not is_zipfile(path))


def _is_spawned_by_training_script(command: PythonCommand) -> bool:
    """Return whether the training script itself, not a launcher, started this worker, as Lightning does.

    Worker 0 is then the process that the user started, which the hook did not restart.
    """
    if "TORCHELASTIC_RUN_ID" in os.environ:
        return False
    parents = _list_parent_commands()
    if not parents:
        return False
    parent_argv, _ = parents[0]
    parent = parse_python_command(parent_argv[1:])
    return parent is not None and Path(parent.program).name == Path(command.program).name


# ---- Deciding whether to restart the script ----


def _is_hook_disabled() -> bool:
    return os.environ.get(SWITCH, "").lower() in ("0", "false", "no", "off")


def build_reexec_arguments(argv: Sequence[str]) -> list[str] | None:
    """Return the interpreter arguments that restart this process through ``hf_decentral.run``.

    Return None if the process should run as written.
    """
    if _is_hook_disabled():
        return None
    command = parse_python_command(argv)
    if command is not None and _is_deepspeed_runner(command):
        _pack_settings_for_nodes()
        return None
    _unpack_forwarded_settings()
    if command is None or _LAUNCHER_OR_TOOL_PATTERN.match(Path(command.program).name):
        return None

    # A marker means that another script of this worker has started the process, or become it by exec.
    marker = _read_marker()
    is_child_of_training_process = marker is not None and marker.holds_rank and marker.pid != os.getpid()
    if is_child_of_training_process:
        return None

    parent_options = None if marker is None else marker.options
    is_started_by_patched_script = parent_options is not None
    if is_started_by_patched_script:
        should_restart = _should_inherit_patches(command)
    else:
        should_restart = _do_settings_require_restart(command) or _does_resume_require_restart(command)
    if not should_restart:
        return None

    options = [f"--{name}={value}" for name, value in (parent_options or {}).items()]
    return [*command.flags, "-m", "hf_decentral.run", *options, *command.program_words, *command.arguments]


def _should_inherit_patches(command: PythonCommand) -> bool:
    """Return whether a program that a patched script has started is patched too, since it may be the one
    that trains. A script that sets up its own training is marked in the environment instead.
    """
    if not _is_source_or_module(command):
        return False
    if not _needs_patches_regardless_of_script([]) and _script_already_uses_decentral(command):
        _mark_as_unpatched_training_process()
        return False
    return True


def _do_settings_require_restart(command: PythonCommand) -> bool:
    """Return whether this worker has settings, or ``--optim accumadam``, that only the patches can apply.

    A script that is left to read its settings itself is marked in the environment.
    """
    requires_restart = _find_setting_sources()
    if _needs_accumadam(command):
        requires_restart["--optim"] = True
    sources = list(requires_restart)
    if not sources:
        return False

    if not _needs_patches_regardless_of_script(sources) and _script_already_uses_decentral(command):
        _mark_as_unpatched_training_process()
        return False

    has_only_minor_settings = not any(requires_restart.values())
    if has_only_minor_settings:
        mark_worker(None)
        return False

    if _is_spawned_by_training_script(command):
        sys.stderr.write(
            "hf_decentral: the DECENTRAL_* settings are not used, since the script starts its own workers. "
            f"Start it with `python -m hf_decentral.run {' '.join(command.program_words)}`.\n"
        )
        return False
    return True


def _does_resume_require_restart(command: PythonCommand) -> bool:
    """Return whether the process is asked to resume, and has a Trainer that only the patches can resume."""
    if not os.environ.get(_RESUME_VARIABLE) or not _is_source_or_module(command):
        return False
    is_spawned_worker = "LOCAL_RANK" in os.environ and _is_spawned_by_training_script(command)
    return not is_spawned_worker and _uses_stock_trainer(command)


def _needs_patches_regardless_of_script(setting_sources: Sequence[str]) -> bool:
    """Return whether even a script that sets up its own training must be patched.

    Only the patches connect it to the network of ``hf-decentral launch``, or apply the ``optim`` setting.
    """
    is_under_our_launcher = "HF_DECENTRAL_LAUNCH" in os.environ
    return is_under_our_launcher or any(_has_optim_setting(source) for source in setting_sources)


def _mark_as_unpatched_training_process() -> None:
    mark_worker(None)
    mark_as_training_process(True)


# ---- Running the hook ----


def _warn_if_settings_unread(sources: Sequence[str]) -> None:
    """Warn at the end of a script that ran as written, unless it has read the settings or has failed."""
    was_read = getattr(sys.modules.get("hf_decentral.job.config.sources"), "has_resolved_settings", False)
    has_failed = hasattr(sys, "last_value")
    asks_for_help = "-h" in sys.argv or "--help" in sys.argv
    if was_read or has_failed or asks_for_help:
        return
    sys.stderr.write(
        f"hf_decentral: the script ran as written, and did not read the settings in {', '.join(sources)}. "
        "To apply them, put `-m hf_decentral.run` before the script's name.\n"
    )


def describe_misspelt_optim(arguments: Sequence[str]) -> str:
    """Return a hint if ``--optim`` is nearly our optimizer's name. The script may still know that name."""
    optim = find_optim_flag(arguments)
    if not optim or optim.lower() in _ACCUMADAM_NAMES or _is_hook_disabled():
        return ""
    from difflib import get_close_matches

    similar_names = get_close_matches(optim.lower(), _ACCUMADAM_NAMES, n=1, cutoff=0.8)
    if not similar_names:
        return ""
    return f"hf_decentral: --optim {optim} is not one of our optimizers. Did you mean {similar_names[0]}?\n"


class _TrainingImportWatcher:
    """An import finder that finds nothing. It guards the request to resume once a process may train."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if name in ("accelerate", "transformers") and self in sys.meta_path:
            sys.meta_path.remove(self)
            import_module("hf_decentral.script_patches.unpatched").guard_resume_request()


def _may_ignore_resume_request() -> bool:
    """Return whether a process that runs as written is asked to resume, should it train."""
    if not os.environ.get(_RESUME_VARIABLE) or _is_hook_disabled():
        return False
    command = parse_python_command(sys.orig_argv[1:])
    if command is not None and _LAUNCHER_OR_TOOL_PATTERN.match(Path(command.program).name):
        return False
    marker = _read_marker()
    return marker is None or not marker.holds_rank or marker.pid == os.getpid()


def _run_hook() -> None:
    had_marker = _read_marker() is not None
    reexec_arguments = build_reexec_arguments(sys.orig_argv[1:])
    if reexec_arguments:
        os.execv(sys.executable, [sys.executable, *reexec_arguments])

    # The script runs as written.
    if _may_ignore_resume_request():
        sys.meta_path.insert(0, _TrainingImportWatcher())
    # Only one worker of each machine prints the messages below.
    if os.environ.get("LOCAL_RANK", "0") not in ("0", "-1"):
        return
    must_read_settings_itself = not had_marker and _read_marker() is not None
    if must_read_settings_itself:
        atexit.register(_warn_if_settings_unread, list(_find_setting_sources()))
    hint = describe_misspelt_optim(sys.orig_argv)
    if hint:
        sys.stderr.write(hint)
        # The hint is repeated at the exit, because argparse's usage text would bury the first one.
        atexit.register(sys.stderr.write, hint)


# hf_decentral_startup runs this file under this name.
if __name__ == "startup_hook":
    try:
        _run_hook()
    except Exception as error:  # Python would continue, and the script would train without its settings.
        sys.stderr.write(
            f"hf_decentral: the start-up hook failed ({error!r}), so this worker cannot get its settings. "
            f"Put `-m hf_decentral.run` before the script's name, or set {SWITCH}=0 to run it as written.\n"
        )
        os._exit(1)  # SystemExit would be shown as a crash of the interpreter.

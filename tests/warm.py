"""A Python that has its imports behind it, for the tests that launch scripts.

A new process spends some seconds of processor time on importing torch, transformers and datasets, and an
``accelerate launch`` with two workers starts three. ``PYTHON`` is a program to start instead of
``sys.executable``: it has a server, which has imported them, fork itself, hands its own files, folder,
arguments and environment to the fork, passes signals on, and ends as the fork ends. What such a process
starts with its ``sys.executable`` is as quick. Where a fork could differ from a new process, a new one is
started: for flags of the interpreter, for variables that are read by imports and stand otherwise than here,
and for a PYTHONPATH in which those imports would have found something. Its end leaves out what the
interpreter does last, taking modules apart. So that nothing works warm only, tests/docs/test_readme.py
launches with the real Python.

The first to ask starts the server, which ends with the process that imported this module first: pytest, also
where it has workers of its own. For psutil, a fork and its children are children of the program that was
started, not of the server. tests/processes.py gets its workers from the same server, through ``Fork``.
"""

from __future__ import annotations

import atexit
import builtins
import ctypes
import faulthandler
import fcntl
import gc
import importlib.metadata
import inspect
import io
import linecache
import marshal
import multiprocessing.connection
import os
import pkgutil
import re
import runpy
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import weakref
from contextlib import suppress
from functools import cache
from importlib.machinery import SourceFileLoader
from itertools import takewhile
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import psutil

from hf_decentral.hook import launcher, restart
from hf_decentral.utils import network
from hf_decentral.utils.patching import Overlay
from tests import heap

ROOT = Path(__file__).resolve().parents[1]
FOLDER = Path(os.environ.get("WARM_FOLDER") or tempfile.mkdtemp(prefix="warm"))
PYTHON = str(FOLDER / "python")
"""What to launch instead of ``sys.executable``."""
HF_HOME = str(FOLDER / "hf_home")
"""The cache of all launches: what imports read of the environment must not change from test to test."""

MODULES = (
    "torch._dynamo", "torch.distributed.run", "torch.distributed.fsdp", "torch.distributed.checkpoint",
    "torch.utils.data", "transformers.models.gpt2.modeling_gpt2", "datasets", "accelerate.commands.launch",
    "tabulate", "pytest", "hf_decentral.script_patches.patches", "hf_decentral.cli",
    "hf_decentral.tools.text.pretraining", "hf_decentral.sync.gossip.stream.exchange",
)  # fmt: skip
# Imported on first use; these come with extras or with some versions only.
OPTIONAL_MODULES = (
    "torch.profiler._cupti_monitor", "torch.utils.serialization", "numpy.ctypeslib", "encodings.latin_1",
    "typer._adapters", "rich.table", "hf_decentral.cli.app", "hf_decentral.launch.job.launcher", "nltk",
    "sacrebleu", "evaluate", "transformers.models.marian.modeling_marian", "transformers.trainer_seq2seq",
    "torch._dynamo.repro.after_dynamo", "torch._dynamo.backends.debugging", "encodings.idna",
    "torch._inductor.cudagraph_trees", "torch.distributed.tensor.experimental", "torch.distributed.optim",
    "matplotlib.figure", "matplotlib.backends.backend_agg", "transformers.hf_argparser", "rich._emoji_codes",
    "typer._click.decorators", "hf_decentral.cli.launch", "hf_decentral.launch.job.control",
    "transformers.models.llama.modeling_llama", "transformers.models.bert.modeling_bert",
    "transformers.models.t5.modeling_t5", "sympy.tensor.tensor",
)  # fmt: skip
# The package imports the modules of these on demand, which each fork would do again.
PACKAGES = (
    "sync.allreduce", "sync.allreduce.reducer", "sync.handlers", "sync.replicas", "sync.gossip.averaging",
    "job.checkpoint", "sync.codecs", "sync.gossip", "optimizers", "plugin",
    "job.planner", "topology", "trainer", "sync.transport", "sync.codecs.gradients", "script_patches",
    "trainer.checkpoints.read", "trainer.checkpoints.write", "trainer.evaluation", "sync.transport.link",
    "features.auto", "features.balance", "features.comparison", "features.nodes", "features.report",
    "features.rescue", "features.same_batch",
)  # fmt: skip
# Variables that are read while something is imported, but for those that change nothing that a test looks at.
READ_BY_IMPORTS = ("PYTHON", "HF_", "TRANSFORMERS_", "DATASETS_", "TORCH_", "OMP_", "MKL_", "LD_")
NO_MATTER = (
    "PYTHONPATH", "PYTHONUNBUFFERED", "PYTHONFAULTHANDLER", "HF_HUB_OFFLINE", "TORCH_CPP_LOG_LEVEL",
    "TORCH_NCCL_ASYNC_ERROR_HANDLING", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "HF_DECENTRAL_SAVE_ON_SIGNAL",
    "HF_DECENTRAL_RUNNING", "HF_DECENTRAL_BENCH", "HF_DECENTRAL_AUTORUN", "HF_DECENTRAL_MNIST",
    "HF_DECENTRAL_LAUNCH", "HF_DECENTRAL_SSH", "HF_DECENTRAL_LAUNCH_FOLDER", "HF_DECENTRAL_RESUME",
    "HF_DECENTRAL_RESUME_CALL", "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC", "TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC",
    "HF_DECENTRAL_LOG", "HF_DECENTRAL_OUTPUTS", "HF_DECENTRAL_DETACHED", "HF_DECENTRAL_ENVIRONMENT",
    "HF_DECENTRAL_RUN_ID", "HF_DECENTRAL_RUN_LOCK", "HF_DECENTRAL_PYTHONPATH", "HF_DECENTRAL_GPU",
    "HF_DECENTRAL_RANDOM_SEED", "HF_DECENTRAL_RESTARTED",
    "PYTHON_HF_DECENTRAL_SETTINGS",
    "PYTHONHASHSEED",  # all forks hash alike
)  # fmt: skip
ALWAYS = "--always-fork"  # a first word that skips the comparison with a new process
PIDFD_OPEN = 434  # the number of Linux's system call
FEW_GROUPS = 6
RECENT_GROUPS = 12
FORWARDED = ("SIGABRT", "SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")

# Imports nothing that is slow. Signals wait until there is somebody to pass them on to.
STAND_IN = """#!{python} -IS
import marshal, os, signal, socket, sys, time

signals = [getattr(signal, name) for name in {forwarded}]
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
ignored = [int(number) for number in signals if signal.getsignal(number) == signal.SIG_IGN]
line = socket.socket(socket.AF_UNIX)
try:
    os.close(os.open({folder!r} + "/started", os.O_CREAT | os.O_EXCL))
except FileExistsError:
    pass
else:
    listener = socket.socket(socket.AF_UNIX)
    listener.bind({folder!r} + "/binding")
    listener.listen(100)
    if os.fork() == 0:
        os.setsid()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, signals)
        os.dup2(listener.fileno(), 0)
        os.dup2(os.open({folder!r} + "/log", os.O_CREAT | os.O_WRONLY), 1)
        os.dup2(1, 2)
        os.closerange(3, 1024)
        os.execve({python!r}, [{python!r}, "-m", {server!r}, {parent!r}], {environment!r})
    listener.close()
    os.rename({folder!r} + "/binding", {folder!r} + "/socket")
while True:
    try:
        line.connect({folder!r} + "/socket")
        break
    except FileNotFoundError:
        time.sleep(0.01)
files = []
for name in os.listdir("/proc/self/fd"):
    try:
        if int(name) != line.fileno() and os.fstat(int(name)):
            files.append(int(name))
    except OSError:
        pass  # the one that listed them
request = marshal.dumps((os.getpid(), sys.argv[1:], os.getcwd(), dict(os.environb), files, ignored))
socket.send_fds(line, [len(request).to_bytes(8, "little")], files)
line.sendall(request)
answer = line.recv(8)
if not answer.strip(b"\\0"):
    signal.pthread_sigmask(signal.SIG_UNBLOCK, signals)
    os.execv({python!r}, [{python!r}, *sys.argv[1:]])
process = int.from_bytes(answer, "little")
for file in files:
    os.close(file)

def forward(number, frame):
    try:
        os.kill(process, number)
    except ProcessLookupError:
        pass

for number in signals:
    if number not in ignored:
        signal.signal(number, forward)
signal.pthread_sigmask(signal.SIG_UNBLOCK, signals)
code = int.from_bytes(line.recv(8), "little", signed=True)
if code < 0:
    if -code not in (signal.SIGKILL, signal.SIGSTOP):
        signal.signal(-code, signal.SIG_DFL)
    os.kill(os.getpid(), -code)
os._exit(code)
"""


def write_program(folder: Path, server: str = "tests.warm") -> str:
    """Write a program like ``PYTHON`` and return its path. Its first start runs the module ``server``."""
    environment = {
        **{name: value for name, value in os.environ.items() if name not in ("RANK", "WORLD_SIZE")},
        "OMP_NUM_THREADS": "1", "HF_HOME": HF_HOME, "HF_HUB_OFFLINE": "1", "CUDA_VISIBLE_DEVICES": "",
        "TORCH_CPP_LOG_LEVEL": "ERROR", "WARM_FOLDER": str(folder),
        "PYTHONPATH": os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH")))),
    }  # fmt: skip
    (folder / "processes").mkdir(parents=True)
    program = folder / "python"
    program.write_text(
        STAND_IN.format(
            python=sys.executable, folder=str(folder), parent=str(os.getpid()), environment=environment,
            forwarded=FORWARDED, server=server,
        )
    )  # fmt: skip
    program.chmod(0o700)
    owner = os.getpid()
    atexit.register(lambda: os.getpid() == owner and shutil.rmtree(folder, ignore_errors=True))
    return str(program)


def ensure_server(program: str = PYTHON) -> None:
    """Start the server of a program like ``PYTHON`` from this process, and wait until it serves.

    A server that was first needed by a launch or inside an emulated machine would be killed with it.
    """
    subprocess.run([program, "-IS", "-c", ""], check=True)  # with these flags, the server forks nothing


def start_server(folder: Path, server: str) -> str:
    """Write a program as :func:`write_program` does, start its server, and return the program's path."""
    program = write_program(folder, server)
    ensure_server(program)
    return program


class Fork:
    """``python -c code`` as a fork of the server, without the cost of starting ``PYTHON``.

    The fork gets this process's standard streams and ``files``. It is killed when this process ends.
    """

    def __init__(self, code: str, environment: dict[str, str], files: list[int]) -> None:
        if not (FOLDER / "socket").exists():
            ensure_server()
        self._line = socket.socket(socket.AF_UNIX)
        self._line.connect(str(FOLDER / "socket"))
        files = [0, 1, 2, *files]
        variables = {os.fsencode(name): os.fsencode(value) for name, value in environment.items()}
        request = marshal.dumps((os.getpid(), [ALWAYS, "-c", code], os.getcwd(), variables, files, []))
        socket.send_fds(self._line, [len(request).to_bytes(8, "little")], files)
        self._line.sendall(request)
        self.pid = self._receive()

    def _receive(self) -> int:
        if not (answer := self._line.recv(8)):
            raise RuntimeError(f"the server of warm interpreters ended:\n{(FOLDER / 'log').read_text()}")
        return int.from_bytes(answer, "little", signed=True)

    def end(self, timeout: float) -> int:
        """Return the exit code; kill the fork if it does not end within ``timeout`` seconds."""
        with self._line:
            if not multiprocessing.connection.wait([self._line], timeout):
                self._line.shutdown(socket.SHUT_WR)  # the server then kills it
            return self._receive()


def _stand_in(process: int) -> int | None:
    """The program that was started where this process runs instead."""
    with suppress(OSError, ValueError):
        return int((FOLDER / "processes" / str(process)).read_text())
    return None


def find_fork(program: int) -> psutil.Process | None:
    """Return the process that runs in place of a started ``PYTHON``, once it exists."""
    return next((p for p in psutil.Process(program).children() if _stand_in(p.pid) == program), None)


def _show_families() -> None:
    """Have psutil and the start-up hook see a fork and its children below the program that was started."""
    linux = psutil._pslinux
    parent, parents, read_parent = linux.Process.ppid, psutil._ppid_map, launcher._read_parent_pid

    def ppid(self: Any) -> int:
        above = parent(self)
        return _stand_in(self.pid) or _stand_in(above) or above

    def ppid_map() -> dict[int, int]:
        forks = {int(name): _stand_in(int(name)) for name in os.listdir(FOLDER / "processes")}
        return {
            process: forks.get(process) or forks.get(above) or above for process, above in parents().items()
        }

    def children(self: Any, recursive: bool = False) -> list[Any]:
        return [
            child
            for child in below(psutil.Process(_stand_in(self.pid) or self.pid), recursive)
            if child != self
        ]

    below = psutil.Process.children
    linux.Process.ppid, psutil._ppid_map, psutil.Process.children = ppid, ppid_map, children
    launcher._read_parent_pid = lambda pid: _stand_in(pid) or _stand_in(above := read_parent(pid)) or above


# --- the server ---


class _SoughtModules:
    """A finder that only notes what the server's imports look for, also in vain."""

    def __init__(self) -> None:
        self._names = {"sitecustomize", "usercustomize"}

    def find_spec(self, name: str, *_: object) -> None:
        self._names.add(name)

    def could_be_in(self, folder: Path) -> bool:
        """Return whether an entry of PYTHONPATH could have changed those imports."""
        names = (re.split("[-.]", path.name)[0] for path in folder.glob("*"))
        return folder.is_file() or any(name in self._names or name in sys.modules for name in names)


_SOUGHT = _SoughtModules()


def _cache_package_metadata() -> None:
    """Parse each package's metadata once. A launch with --setup would parse all of it several times."""
    kind: Any = importlib.metadata.Distribution
    parse, parsed = kind.metadata.fget, {}

    def read(package: importlib.metadata.Distribution) -> Any:
        if (text := package.read_text("METADATA")) is None or text not in parsed:
            parsed[text] = parse(package)
        return parsed[text]

    kind.metadata = property(read)
    for package in importlib.metadata.distributions():
        read(package)


def skip_needless_deepspeed_import() -> None:
    """Keep ``unwrap_model`` from importing DeepSpeed, 0.6 s in each process, where no engine can exist."""
    other: Any = importlib.import_module("accelerate.utils.other")
    other.is_deepspeed_available = lambda: sys.modules.get("deepspeed") is not None


def _hide_preloaded_modules_from_comparison() -> None:
    """Have machines look for a script's modules only among those that their fork has imported.

    The server has imported none of them, and to touch its modules would copy 30 MB into each fork.
    """
    comparison: Any = importlib.import_module("hf_decentral.features.comparison.machines")
    last = next(reversed(sys.modules))

    def copy() -> dict[str, ModuleType | None]:
        names = list(takewhile(last.__ne__, reversed(sys.modules)))
        return {name: sys.modules.get(name) for name in ("__main__", *reversed(names))}

    comparison.sys = Overlay(sys, modules=SimpleNamespace(copy=copy))


def _slow_down_polling() -> None:
    """Let the threads of older gloo groups sleep longer, if there are many. A message still wakes them.

    DeepSpeed and device meshes keep the groups of earlier trainings, and each wakes 100 times a second.
    """
    with suppress(OSError):  # a thread has ended, or this user is not root
        threads = Path("/proc/self/task").iterdir()  # oldest first
        loops = [thread for thread in threads if (thread / "comm").read_text() == "gloo_tcp_loop\n"]
        for thread in loops[:-RECENT_GROUPS]:
            Path("/proc", thread.name, "timerslack_ns").write_text(str(10**8))


def _release_groups_promptly() -> None:
    """Collect garbage before unused process groups are destroyed, once a fork has many.

    Each group has a thread that polls, and a shared launch may train dozens of times.
    """
    groups: Any = importlib.import_module("hf_decentral.sync.transport.groups")

    def destroy(gather: Any) -> None:
        if len(groups._owned) > FEW_GROUPS:
            gc.collect()
        groups.destroy_unused_groups(gather)
        _slow_down_polling()

    for caller in ("transport.processes", "handlers.all_reduce"):
        vars(importlib.import_module(f"hf_decentral.sync.{caller}"))["destroy_unused_groups"] = destroy


def _preload() -> None:
    """Import what most forks need, and build the tables that they would each build."""
    for module in MODULES:
        importlib.import_module(module)
    for module in OPTIONAL_MODULES:
        with suppress(Exception):
            importlib.import_module(module)
    for package in PACKAGES:
        for module in pkgutil.iter_modules([str(ROOT.joinpath("hf_decentral", *package.split(".")))]):
            with suppress(Exception):  # the tests that need a broken module show its error
                importlib.import_module(f"hf_decentral.{package}.{module.name}")
    with suppress(ImportError):  # a thousand regular expressions, for saving or loading any model
        importlib.import_module("transformers.conversion_mapping").get_checkpoint_conversion_mapping("gpt2")
    _cache_package_metadata()
    _release_groups_promptly()
    # Accelerate parses a package's metadata each time it asks whether the package is installed.
    importlib.metadata.metadata = cache(importlib.metadata.metadata)
    imports: Any = importlib.import_module("accelerate.utils.imports")
    imports._is_package_available = cache(imports._is_package_available)
    skip_needless_deepspeed_import()
    # torchrun names its rendezvous events with inspect.stack(), which searches all modules for each frame.
    rendezvous: Any = importlib.import_module("torch.distributed.elastic.rendezvous.dynamic_rendezvous")
    rendezvous.get_method_name = lambda depth=2: sys._getframe(depth).f_code.co_name
    # torch.manual_seed formats the stack for each kind of device, in case seeding it fails.
    for device in ("cuda", "xpu", "mtia"):
        vars(importlib.import_module(f"torch.{device}"))["traceback"] = SimpleNamespace(format_stack=list)
    # DTensor creates a FakeTensorMode for each new operation and shape, and each records the stack.
    fake: Any = importlib.import_module("torch._subclasses.fake_tensor")
    fake.traceback = Overlay(fake.traceback, extract_stack=list)
    inspect.stack()  # maps all modules to their files once, for other callers


def _paths(environment: dict[str, str]) -> list[str]:
    """What ``PYTHONPATH`` adds; this project is always there."""
    paths = environment.get("PYTHONPATH", "").split(os.pathsep)
    return [path for path in dict.fromkeys(paths) if path and path != str(ROOT)]


def _list_added_paths(environment: dict[str, str], folder: str) -> list[str]:
    """Return the entries of PYTHONPATH that the server lacks, as absolute paths."""
    added = (path for path in _paths(environment) if path not in _paths(dict(os.environ)))
    return [os.path.abspath(os.path.join(folder, path)) for path in added]


def _flags(words: list[str]) -> tuple[list[str], list[str]]:
    """The flags of the interpreter that a fork can follow, and what comes after them."""
    able = (ALWAYS, "-u", "-B") if sys.dont_write_bytecode else (ALWAYS, "-u")
    first = next((k for k, word in enumerate(words) if word not in able), len(words))
    return words[:first], words[first:]


def _record(kind: str, *fields: object) -> None:
    with (FOLDER / kind).open("a") as file:
        print(*fields, sep="\t", file=file)


def read_records(kind: str) -> list[list[str]]:
    """Return ``[test, CPU seconds]`` for ``"forks"``, ``[test, variables that differ]`` for ``"cold"``."""
    path = FOLDER / kind
    return [line.rsplit("\t", 1) for line in path.read_text().splitlines()] if path.exists() else []


def _find_test(environment: dict[str, str]) -> str:
    return environment.get("PYTEST_CURRENT_TEST", "unknown").rsplit(" (", 1)[0]


def _as_new(words: list[str], folder: str, environment: dict[str, str]) -> bool:
    """Whether a fork does the same as a new process."""
    if ALWAYS in words[:1]:
        return True
    here = dict(os.environ)
    read = {name for name in (*environment, *here) if name.startswith(READ_BY_IMPORTS)}.difference(NO_MATTER)
    differing = sorted(name for name in read if environment.get(name) != here.get(name))
    added = list(map(Path, _list_added_paths(environment, folder)))
    if _paths(environment)[len(added) :] != _paths(here) or any(map(_SOUGHT.could_be_in, added)):
        differing.append("PYTHONPATH")
    if differing:
        _record("cold", _find_test(environment), " ".join(differing))
        return False
    words = _flags(words)[1]
    if words[:1] in (["-m"], ["-c"]):
        return len(words) > 1
    return bool(words) and not words[0].startswith("-") and os.path.isfile(os.path.join(folder, words[0]))


def _received(line: socket.socket) -> tuple[Any, list[int]]:
    """Return a program's request and its files. The request is None if the program was killed meanwhile."""
    size, files, _, _ = socket.recv_fds(line, 8, 250)
    request = b""
    while len(request) < int.from_bytes(size, "little") and (part := line.recv(1 << 20)):
        request += part
    try:
        return marshal.loads(request), files
    except EOFError:
        return None, files


def _open_pidfd(process: int) -> int:
    """Return a file that is readable once the process has ended. Portable Pythons lack ``os.pidfd_open``."""
    file = ctypes.CDLL(None, use_errno=True).syscall(PIDFD_OPEN, process, 0)
    if file < 0:
        raise OSError(ctypes.get_errno(), f"cannot watch process {process}")
    return file


class _Server:
    """Forks for each that asks, and tells it how its fork ended."""

    def __init__(self, parent: int) -> None:
        self.parent = _open_pidfd(parent)
        self.poll = select.poll()
        for file in (0, self.parent):
            self.poll.register(file, select.POLLIN)
        self.lines: dict[int, int] = {}  # to the program that stands for a fork: the process
        self.forks: dict[int, int] = {}  # readable when a fork has ended: the line
        self.tests: dict[int, str] = {}  # for each process, the test that started it

    def serve(self) -> tuple[Any, list[int]]:
        """Returns in a fork only: what was asked for, and the files that came with it."""
        while True:
            for file, _ in sorted(self.poll.poll(), reverse=True):  # 0 last: a new line may get an old number
                if file == 0:
                    if request := self._accept():
                        return request
                elif file == self.parent:
                    for process in self.lines.values():
                        os.kill(process, signal.SIGKILL)
                    shutil.rmtree(FOLDER, ignore_errors=True)
                    os._exit(0)
                elif file in self.lines:  # the program was killed
                    self.poll.unregister(file)
                    os.kill(self.lines[file], signal.SIGKILL)
                elif file in self.forks:
                    self._ended(file)

    def _accept(self) -> tuple[Any, list[int]] | None:
        with socket.socket(fileno=os.dup(0)) as listener:
            line, _ = listener.accept()
        request, files = _received(line)
        if request is None:
            for file in (*files, line.detach()):
                os.close(file)
            return None
        _, words, folder, environment, *_ = request
        process = 0
        environment = {os.fsdecode(name): os.fsdecode(value) for name, value in environment.items()}
        if _as_new(words, folder, environment):
            process = os.fork()
            if process == 0:
                for other in (line.detach(), self.parent, *self.lines, *self.forks):
                    os.close(other)
                return request, files
        for file in files:
            os.close(file)
        with suppress(OSError):
            line.sendall(process.to_bytes(8, "little"))
        if process:
            fork, number = _open_pidfd(process), line.detach()
            self.lines[number], self.forks[fork] = process, number
            self.tests[process] = _find_test(environment)
            self.poll.register(fork, select.POLLIN)
            self.poll.register(number, select.POLLIN)
        line.close()
        return None

    def _ended(self, fork: int) -> None:
        number = self.forks.pop(fork)
        process = self.lines.pop(number)
        _, status, usage = os.wait4(process, 0)
        code = os.waitstatus_to_exitcode(status)
        _record("forks", self.tests.pop(process), usage.ru_utime + usage.ru_stime)
        for file in (fork, number):
            with suppress(KeyError):  # of a program that was killed
                self.poll.unregister(file)
        with socket.socket(fileno=number) as line, suppress(OSError):
            line.sendall(code.to_bytes(8, "little", signed=True))
        os.close(fork)
        (FOLDER / "processes" / str(process)).unlink(missing_ok=True)


# --- the fork ---


def _become(request: Any, files: list[int]) -> list[str]:
    """Take over the program's files, folder and environment; returns the words for the interpreter."""
    program, words, folder, environment, numbers, ignored = request
    os.setsid()
    for kind in ("net", "uts", "mnt"):  # `ip netns exec` starts programs on emulated hosts
        here, there = (os.open(f"/proc/{whose}/ns/{kind}", os.O_RDONLY) for whose in ("self", program))
        if not os.path.sameopenfile(here, there) and ctypes.CDLL(None).setns(there, 0):
            raise OSError(f"cannot enter the {kind} namespace of process {program}")
        os.close(here)
        os.close(there)
    (FOLDER / "processes" / str(os.getpid())).write_text(str(program))
    high = [fcntl.fcntl(file, fcntl.F_DUPFD_CLOEXEC, 512) for file in files]
    for file in (0, *files):
        os.close(file)
    for file, number in zip(high, numbers, strict=True):
        os.dup2(file, number)
        os.close(file)
    os.chdir(folder)
    sys.path[1:1] = _list_added_paths({"PYTHONPATH": os.fsdecode(environment.get(b"PYTHONPATH", ""))}, folder)
    os.environ.clear()
    os.environb.update(environment)
    for name in FORWARDED:
        if getattr(signal, name) in ignored:
            signal.signal(getattr(signal, name), signal.SIG_IGN)
    tempfile.tempdir = None  # TMPDIR is read once
    sys.executable = PYTHON
    multiprocessing.set_executable(PYTHON)
    np.random.seed()  # Python's own generator does this by itself
    words = restart.build_reexec_arguments(words) or words  # what the start-up hook does in a new process
    if any("hf_decentral" in word for word in words):
        network.configure_socket_ifname()  # what importing the package does in a new process
    flags, words = _flags(words)
    if os.environ.get("PYTHONFAULTHANDLER"):
        faulthandler.enable(2)
    if "-u" in flags or os.environ.get("PYTHONUNBUFFERED"):
        sys.stdout = io.TextIOWrapper(io.FileIO(1, "w", closefd=False), write_through=True)  # type: ignore[arg-type]
    return words


def _main(words: list[str]) -> None:
    """What ``python words`` does."""
    main = ModuleType("__main__")
    main.__dict__.update(__builtins__=builtins, __spec__=None, __package__=None)
    sys.modules["__main__"] = main
    if words[0] == "-m":
        sys.argv, sys.path[0] = ["-m", *words[2:]], os.getcwd()
        if not hasattr(sys.modules.get(words[1]), "__path__"):
            sys.modules.pop(words[1], None)  # of which runpy would warn
        runpy._run_module_as_main(words[1])  # type: ignore[attr-defined]
    elif words[0] == "-c":
        sys.argv, sys.path[0] = ["-c", *words[2:]], ""
        lines = words[1].splitlines(keepends=True)
        linecache.cache["<string>"] = len(words[1]), None, lines, "<string>"  # tracebacks show the code
        exec(compile(words[1], "<string>", "exec"), main.__dict__)
    else:
        path = os.path.join(os.getcwd(), words[0])
        sys.argv, sys.path[0] = words, os.path.dirname(os.path.realpath(path))
        main.__dict__.update(__file__=path, __cached__=None, __loader__=SourceFileLoader("__main__", path))
        exec(compile(Path(path).read_bytes(), path, "exec"), main.__dict__)


def _end(code: Any) -> None:
    """End as the interpreter does, but for taking apart all that was imported, which takes a second."""
    if not isinstance(code, int | None):
        print(code, file=sys.stderr, flush=True)
        code = 1
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):
            stream.flush()
    if code == -signal.SIGINT:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
    os._exit((code or 0) & 0xFF)


if __name__ == "__main__":
    gc.disable()  # imports make many objects and little garbage
    sys.meta_path.insert(0, _SOUGHT)
    _preload()
    sys.meta_path.remove(_SOUGHT)
    import numpy as np

    _show_families()
    _hide_preloaded_modules_from_comparison()
    gc.collect()
    gc.freeze()  # or the first search for garbage would copy all pages
    gc.enable()
    for finalizer in weakref.finalize._registry.values():  # type: ignore[attr-defined]
        finalizer.atexit = False  # to take torch's operators apart takes a tenth of a second
    heap.fill_gaps()
    heap.use_huge_pages()
    arguments = _become(*_Server(int(sys.argv[1])).serve())
    code: Any = 0
    try:
        _main(arguments)
    except SystemExit as error:
        code = error.code
    except BaseException as error:
        code = -signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
        own = error.with_traceback(error.__traceback__.tb_next.tb_next)  # type: ignore[union-attr]
        sys.excepthook(type(own), own, own.__traceback__)
    _end(code)
else:
    os.environ.setdefault("DS_ACCELERATOR", "cpu")  # or importing DeepSpeed warns on standard output
    if "WARM_FOLDER" not in os.environ:
        write_program(FOLDER)
        os.environ["WARM_FOLDER"] = str(FOLDER)  # for the workers of pytest-xdist, which share one server
    _show_families()

"""A process that is started warm does what the real Python does."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from tests.conftest import order_for_lanes
from tests.processes import run
from tests.scripts.launches import environment
from tests.warm import FOLDER, PYTHON, ensure_server

SCRIPT = """
import atexit, sys, tempfile
atexit.register(print, "at the end")
print(sys.argv, sys.path[0], __name__, __file__, sys.stdin.read())
print(__package__, sys.modules["__main__"].__spec__ is None, tempfile.gettempdir())
def fail():
    raise ValueError("this")
if "fail" in sys.argv:
    fail()
"""


def ended(python: str, words: list[str], folder: Path, **more: str) -> tuple[int, str, str]:
    done = subprocess.run(
        [python, *words], input="given", cwd=folder, env=environment(**more), capture_output=True, text=True
    )
    return done.returncode, done.stdout, done.stderr


@pytest.mark.processes
@pytest.mark.parametrize(
    "words",
    [
        ["script.py", "a b"],
        ["-u", "script.py", "fail"],
        ["-m", "script", "fail"],
        ["-c", "import os, sys; print(sys.argv, sys.path[0], os.getcwd()); sys.exit('no')", "-x"],
        ["-c", "import sys; print('one', flush=True); sys.exit(7)"],
        ["-c", "raise KeyboardInterrupt"],
        ["-c", "import os, signal; os.kill(os.getpid(), signal.SIGKILL)"],
        ["missing.py"],
    ],
    ids=lambda words: " ".join(words)[:20],
)
def test_it_ends_as_python_does(tmp_path: Path, words: list[str]) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    more = {"TMPDIR": str(tmp_path)}
    assert ended(PYTHON, words, tmp_path, **more) == ended(sys.executable, words, tmp_path, **more)


@pytest.mark.processes
def test_only_what_a_fork_can_do_is_forked(tmp_path: Path) -> None:
    ask = ["-c", "import sys; print('torch' in sys.modules)"]
    assert ended(PYTHON, ask, tmp_path)[1] == "True\n"
    assert ended(PYTHON, ["-O", *ask], tmp_path)[1] == "False\n"
    assert ended(PYTHON, ask, tmp_path, HF_HOME=str(tmp_path))[1] == "False\n"


@pytest.mark.processes
@pytest.mark.parametrize("module", ["helpers", "sitecustomize", "tabulate", "torch_xla"])
def test_a_fork_follows_a_pythonpath_that_changes_no_earlier_import(tmp_path: Path, module: str) -> None:
    (tmp_path / "src").mkdir()
    (file := tmp_path / f"src/{module}.py").touch()
    ask = ["-c", f"import sys, {module}; print('torch' in sys.modules, {module}.__file__)"]
    assert ended(PYTHON, ask, tmp_path, PYTHONPATH="src")[1] == f"{module == 'helpers'} {file}\n"


@pytest.mark.processes
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_a_signal_ends_the_fork(number: signal.Signals) -> None:
    wait = "import subprocess, sys; subprocess.run([sys.executable, '-c', 'import time; time.sleep(5)'])"
    with subprocess.Popen([PYTHON, "-c", wait], env=environment(), stderr=subprocess.DEVNULL) as process:
        until = time.monotonic() + 60
        while len(family := psutil.Process(process.pid).children(recursive=True)) < 3:
            assert time.monotonic() < until
            time.sleep(0.02)
        fork = next(member for member in family if member.ppid() == process.pid)
        os.kill(process.pid, number)
        assert process.wait(20) == -number
        assert not psutil.wait_procs([fork], timeout=10)[1]


@pytest.mark.processes
@pytest.mark.parametrize("sent", [b"", (100).to_bytes(8, "little")], ids=["nothing", "only the length"])
def test_the_server_outlives_a_program_that_is_killed_during_its_request(tmp_path: Path, sent: bytes) -> None:
    ensure_server()
    with socket.socket(socket.AF_UNIX) as line:
        line.connect(str(FOLDER / "socket"))
        line.sendall(sent)
    assert ended(PYTHON, ["-c", "import sys; print('torch' in sys.modules)"], tmp_path)[1] == "True\n"


def stuck(rank):
    time.sleep(60 * rank)


@pytest.mark.processes
def test_a_stuck_worker_is_named_and_killed() -> None:
    before = set(psutil.Process().children())
    with pytest.raises(TimeoutError, match=r"1\] of 2"):
        run(2, stuck, timeout=0.5)
    assert set(psutil.Process().children()) <= before


def variable(rank):
    return os.environ.get("LEFT_BEHIND")


@pytest.mark.processes
def test_workers_do_not_see_what_a_test_left_in_the_environment(monkeypatch) -> None:
    monkeypatch.setenv("LEFT_BEHIND", "1")
    assert run(1, variable) == [None]


def test_lanes_get_whole_files_and_the_longest_first() -> None:
    def item(name):
        path = {"a": "cli/a", "b": "cli/b", "c": "twins/c", "d": "twins/d"}[name[0].lower()]
        return SimpleNamespace(
            name=name, path=path, nodeid=f"tests/{path}::{name}", get_closest_marker=lambda _: name.isupper()
        )

    ordered = order_for_lanes(list(map(item, ["a1", "a2", "B1", "b2", "c1", "d1", "D2"])))
    assert [test.name for test in ordered] == ["d1", "D2", "c1", "B1", "b2", "a1", "a2"]

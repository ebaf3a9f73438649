"""What all tests share: a mark for those that start processes, their order, no needless skips in CI."""

from __future__ import annotations

import dis
import gc
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from itertools import groupby
from pathlib import Path
from types import CodeType, FunctionType

import pytest

from tests import warm

# A test may be skipped for these reasons and for no other one, or CI would be green without having looked.
NEEDED_SKIPS = (
    "needs a GPU",
    "../shared/data is absent",
    "needs root and iproute2",
    "needs the Hugging Face Hub",
)

# A run in the background (nohup, a script's &) ignores these, and so would every process that a test starts
# and then ends with them.
for ignored in (signal.SIGINT, signal.SIGHUP):
    if signal.getsignal(ignored) == signal.SIG_IGN:
        signal.signal(ignored, signal.default_int_handler if ignored == signal.SIGINT else signal.SIG_DFL)


@pytest.fixture(autouse=True, scope="session")
def shared_cache():
    """One cache for all launches of a test session: the small text is tokenized once."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_HOME", warm.HF_HOME)
        yield


def may_start(value: object) -> bool:
    """Whether it is worth a closer look."""
    return value is subprocess or str(getattr(value, "__module__", None)).startswith("tests.")


def mentioned(code: CodeType) -> set[str]:
    """All names in a function's code, also those of attributes: quick, and never too few."""
    inner = (mentioned(part) for part in code.co_consts if isinstance(part, CodeType))
    return set(code.co_names).union(*inner)


@cache
def names(code: CodeType) -> set[str]:
    """The names of its module that a function's code uses, also in the functions inside it."""
    inner = (names(part) for part in code.co_consts if isinstance(part, CodeType))
    found, high = set(), 0
    for operation, low in zip(code.co_code[::2], code.co_code[1::2], strict=True):  # dis takes seconds
        if operation == dis.opmap["LOAD_GLOBAL"]:
            found.add(code.co_names[(high | low) >> (sys.version_info >= (3, 11))])  # bit 0 became a flag
        high = (high | low) << 8 if operation == dis.EXTENDED_ARG else 0
    return found.union(*inner)


def starts_processes(value: object, seen: set[object]) -> bool:
    """Whether a function or class under tests/, or a helper that it names, uses subprocess or its like."""
    if value is subprocess or getattr(value, "__module__", None) == "tests.processes":
        return True
    if isinstance(value, type) and value.__module__.startswith("tests."):
        return any(starts_processes(method, seen) for method in vars(value).values())
    if not isinstance(value, FunctionType) or not value.__module__.startswith("tests.") or value in seen:
        return False
    seen.add(value)
    if not any(may_start(value.__globals__.get(name)) for name in mentioned(value.__code__)):
        return False
    return any(starts_processes(value.__globals__.get(name), seen) for name in names(value.__code__))


@cache
def needs_processes(value: object) -> bool:
    """The same for a test or fixture; thousands of tests share some hundred functions."""
    return starts_processes(value, set())


def functions(item: pytest.Item) -> list[object]:
    """A test and the fixtures that it takes."""
    fixtures = item._fixtureinfo.name2fixturedefs.values() if isinstance(item, pytest.Function) else ()
    return [getattr(item, "function", None), *(fixture.func for result in fixtures for fixture in result)]


def compile_share_of_tests(config: pytest.Config) -> None:
    """Rewrite the asserts of this lane's share of the test files, so that the other lanes find them compiled.

    In a new checkout, every lane would otherwise compile every file, all at the same time. This uses pytest's
    internals; where they have changed, collection compiles the files as usual.
    """
    lane, lanes = int(config.workerinput["workerid"].removeprefix("gw")), config.workerinput["workercount"]
    if sys.dont_write_bytecode or config.getoption("assertmode") != "rewrite":
        return
    with suppress(Exception):  # collection also reports a file that does not compile
        from _pytest.assertion import rewrite

        for path in sorted(Path(__file__).parent.rglob("test_*.py"))[lane::lanes]:
            compiled = rewrite.get_cache_dir(path) / (path.stem + rewrite.PYC_TAIL)
            if not compiled.exists():
                compiled.parent.mkdir(parents=True, exist_ok=True)
                stamp, code = rewrite._rewrite_test(path, config)
                rewrite._write_pyc(config.stash[rewrite.assertstate_key], code, stamp, compiled)


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Iterator[None]:
    """Keep the garbage collector away from the million objects that the imports create."""
    gc.disable()
    try:
        if hasattr(session.config, "workerinput"):
            compile_share_of_tests(session.config)
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def order_for_lanes(items: list[pytest.Item], lanes: int) -> list[pytest.Item]:
    """Return the tests so that each lane starts with files that start processes and ends with quick ones.

    ``--dist worksteal`` gives each lane an equal slice, and idle lanes take the ends of the others'. With
    quick tests there, no core idles behind a last long launch, and no module's launch is repeated.
    """
    slow, quick = [], []
    for _, group in groupby(items, key=lambda item: item.path):
        file = list(group)
        if any(item.get_closest_marker("processes") for item in file):
            slow.append(file)
        else:
            quick += file
    ordered = []
    for lane in range(lanes):
        ordered += [item for file in slow[lane::lanes] for item in file]
        room = max(0, len(items) * (lane + 1) // lanes - len(ordered))
        ordered, quick = ordered + quick[:room], quick[room:]
    return ordered


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Mark the tests that start processes. They count as slow, so a new one keeps `make test` quick."""
    for item in items:
        if item.get_closest_marker("processes") or any(map(needs_processes, functions(item))):
            item.add_marker(pytest.mark.processes)
            if not item.get_closest_marker("quick"):
                item.add_marker(pytest.mark.slow)
    yield  # -m and -k select here
    if hasattr(config, "workerinput"):
        items[:] = order_for_lanes(items, config.workerinput["workercount"])


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """With ``--durations``, add the workers' CPU time, which unlike wall time ignores the other lanes."""
    if config.option.durations is None:
        return
    seconds: Counter[str] = Counter()
    for test, used in warm.read_records("forks"):
        seconds[test] += float(used)
    terminalreporter.section(f"CPU seconds of forked workers, {seconds.total():.0f} in all")
    for test, used in seconds.most_common(config.option.durations or None):
        terminalreporter.line(f"{used:7.2f} {test}")
    for (test, variables), count in Counter(map(tuple, warm.read_records("cold"))).items():
        terminalreporter.line(f"{count} new interpreters instead of forks, because of {variables}: {test}")


def needless(reason: str) -> bool:
    """Whether a test should have run."""
    output = reason.removeprefix("Skipped: ")
    return not any(output.startswith(needed) for needed in NEEDED_SKIPS)


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    """In CI, fail where a test was skipped without need, or where nothing passed."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if not os.environ.get("CI") or reporter is None or hasattr(session.config, "workerinput"):
        return
    results = []
    for report in reporter.stats.get("skipped", []):
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
        if needless(reason):
            results.append(f"{report.nodeid}: {reason}")
    if results:
        reporter.write_line("\nskipped although CI must run it:\n  " + "\n  ".join(results), red=True)
    if results or not reporter.stats.get("passed"):
        session.exitstatus = exitstatus or pytest.ExitCode.TESTS_FAILED

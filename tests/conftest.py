"""What all tests share: which of them are slow, their order, and the settings of property tests."""

from __future__ import annotations

import gc
import signal
import sys
from collections import Counter
from collections.abc import Iterator

import hypothesis
import pytest
from hypothesis.internal.conjecture import providers

from tests import heap, warm

pytest_plugins = ["tests.cells", "tests.skips"]

# These support modules assert. Registered, their failures show the values, as those of a test module do.
pytest.register_assert_rewrite(
    "tests.cli.plan_command",
    "tests.cli.reproduce_command",
    "tests.features.balance.heads",
    "tests.features.balance.lengths.scripts",
    "tests.features.balance.trainers",
    "tests.launch.listeners",
    "tests.launch.rescue",
    "tests.features.report.loops",
    "tests.features.evaluation.evaluation_cases",
    "tests.trainer.sharded_runs",
    "tests.trainer.signals",
)

# The files and folders that take minutes.
LONGEST = (
    "tests/sync/codecs/test_triton.py",
    *(f"tests/{name}/" for name in ("virtual_gpu", "slurm", "twins", "features/sharded")),
)

# Property tests draw the same examples in every run, and do not fail because the machine is slow.
hypothesis.settings.register_profile(
    "seeded", derandomize=True, deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("seeded")
# Hypothesis would also draw the literals of every imported module of this project. Parsing those takes
# seconds, and the examples would depend on which tests have run before.
providers.is_local_module_file = lambda path: False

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
        # No test downloads WordNet, even if it turns the Hub's offline mode off.
        patch.setenv("NLTK_DOWNLOAD_URL", f"file://{warm.HF_HOME}/missing.xml")
        yield


@pytest.fixture(autouse=True, scope="session")
def default_terminal_width():
    """Keep the user's terminal width from moving the line breaks in the messages that tests read."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("COLUMNS", raising=False)
        yield


@pytest.fixture(autouse=True)
def release_signals():
    """Give Ctrl-C back after a script that failed in this process, as the end of its own process would."""
    yield
    preemption = sys.modules.get("hf_decentral.job.checkpoint.preemption")
    if preemption and preemption.StopSignalCoordinator._active_instance:
        preemption.StopSignalCoordinator._active_instance.close()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Keep the garbage collector away from the million objects that the imports create."""
    gc.disable()
    try:
        return (yield)
    finally:
        if "accelerate" in sys.modules:
            warm.skip_needless_deepspeed_import()
        gc.freeze()
        gc.enable()
        heap.use_huge_pages()


def order_for_lanes(items: list[pytest.Item]) -> list[pytest.Item]:
    """Return the tests with the longest files first, so that no core idles behind a last long launch.

    ``--dist loadfile`` gives the next file to a lane that is free. So no module's launch is repeated.
    """
    launching = {item.path for item in items if item.get_closest_marker("processes")}
    return sorted(items, key=lambda item: (not item.nodeid.startswith(LONGEST), item.path not in launching))


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Count the tests marked ``processes`` as slow, unless they are marked ``quick``."""
    for item in items:
        if item.get_closest_marker("processes") and not item.get_closest_marker("quick"):
            item.add_marker(pytest.mark.slow)
    yield  # -m and -k select here
    if hasattr(config, "workerinput"):
        items[:] = order_for_lanes(items)


def report_forgotten_marks(terminalreporter: pytest.TerminalReporter) -> None:
    """Name the tests that forked warm workers without the mark ``processes``."""
    forking = {test for test, _ in warm.read_records("forks")}
    unmarked = [
        report.nodeid
        for report in terminalreporter.stats.get("passed", [])
        if report.nodeid in forking and "processes" not in report.keywords
    ]
    if unmarked:
        terminalreporter.section("These tests start processes: add pytest.mark.processes", yellow=True)
        terminalreporter.line("\n".join(sorted(unmarked)))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Report forgotten marks, and with ``--durations`` the workers' CPU time, which ignores other lanes."""
    report_forgotten_marks(terminalreporter)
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

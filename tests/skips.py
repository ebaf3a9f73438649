"""A pytest plugin that skips tests whose needs are not met, says what was skipped, and keeps CI honest."""

from __future__ import annotations

import os
import sys
from collections import Counter

import pytest

from tests import needs

MISSING = "this machine lacks "
# CI cannot provide these, so any test may be skipped for them.
ALWAYS_ALLOWED = ("needs a GPU", "needs the Hugging Face Hub")


def needs_older_python(item: pytest.Item) -> bool:
    """Return whether a test needs a library that has no build for this Python."""
    return item.get_closest_marker("python313") is not None and sys.version_info >= (3, 14)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test before its fixtures run, if one of its ``needs`` is missing."""
    if missing := needs.list_missing(need for mark in item.iter_markers("needs") for need in mark.args):
        pytest.skip(MISSING + ", ".join(missing))
    if needs_older_python(item):
        pytest.skip("needs Python 3.13, so `make python313` runs it")


def _get_reason(report: pytest.TestReport | pytest.CollectReport) -> str:
    reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
    return reason.removeprefix("Skipped: ")


def _parse_missing(reason: str) -> list[str]:
    return reason.removeprefix(MISSING).split(", ") if reason.startswith(MISSING) else []


def is_allowed_in_ci(reason: str) -> bool:
    """Return whether CI may skip a test for this reason. As root, it has installed every program."""
    if missing := _parse_missing(reason):
        return not needs.is_present("root") or all(need.startswith(needs.SHARED) for need in missing)
    return reason.startswith(ALWAYS_ALLOWED)


@pytest.hookimpl(trylast=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Count the skipped tests by their reason, and say what to install."""
    reasons = Counter(map(_get_reason, terminalreporter.stats.get("skipped", [])))
    if not reasons:
        return
    terminalreporter.ensure_newline()
    terminalreporter.section("skipped tests, which are no failures")
    for reason, count in reasons.most_common():
        terminalreporter.write_line(f"{count:4}  {reason}")
    for remedy in needs.list_remedies({need for reason in reasons for need in _parse_missing(reason)}):
        terminalreporter.write_line(remedy)


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    """In CI, fail where a test was skipped without need, or where nothing passed."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if not os.environ.get("CI") or reporter is None or hasattr(session.config, "workerinput"):
        return
    needless = [
        f"{report.nodeid}: {_get_reason(report)}"
        for report in reporter.stats.get("skipped", [])
        if not is_allowed_in_ci(_get_reason(report))
    ]
    if needless:
        reporter.write_line("\nskipped although CI must run it:\n  " + "\n  ".join(needless), red=True)
    if needless or not (reporter.stats.get("passed") or session.config.option.collectonly):
        session.exitstatus = exitstatus or pytest.ExitCode.TESTS_FAILED

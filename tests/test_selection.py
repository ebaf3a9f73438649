"""The marks that decide which tests run, and what a run says about the others."""

import subprocess
import sys
from textwrap import dedent

import hypothesis
import pytest

from tests import needs, skips

TESTS = """
    import pytest
    from tests.cells import select_cases

    @pytest.fixture(scope="module")
    def trained(request):
        return list(select_cases(request, dict.fromkeys(["a", "ab", "b", "bc", "c", "d"]), exhaustive=["d"]))

    @pytest.mark.ci_cells("a", "b*")
    @pytest.mark.parametrize("name", ["a", "ab", "b", "bc", "c"])
    def test_table(trained, name):
        assert trained == ["a", "b", "bc"]

    @pytest.fixture
    def broken():
        raise TypeError

    @pytest.mark.needs("rsync", "g++")
    def test_programs(broken):
        pass
"""


def run_pytest(folder, text):
    """Run the two plugins on a file of tests, where no program of the user's PATH can be found."""
    (folder / "test_file.py").write_text(dedent(text))
    (folder / "pytest.ini").write_text("[pytest]\nmarkers =\n  needs\n  ci_cells\n  exhaustive\n")
    variables = {"PATH": str(folder), "PYTHONPATH": str(needs.ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "tests.cells",
        "-p",
        "tests.skips",
        "-m",
        "not exhaustive",
    ]
    return subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)


def test_a_run_selects_cells_and_ends_with_what_to_install(tmp_path):
    ended = run_pytest(tmp_path, TESTS)
    *_, count, remedy, total = ended.stdout.splitlines()
    assert ended.returncode == 0 and "3 passed, 1 skipped, 2 deselected" in total, ended.stdout
    assert count.strip() == "1  this machine lacks rsync, g++"
    assert remedy.endswith("sudo apt-get install g++ rsync")


def test_a_cell_that_was_renamed_does_not_leave_ci_silently(tmp_path):
    ended = run_pytest(tmp_path, TESTS.replace('["a", ', '["renamed", '))
    assert ended.returncode != 0 and "ci_cells names 'a'" in ended.stdout


@pytest.mark.parametrize("is_root", [False, True])
def test_ci_may_lack_a_program_only_without_root(monkeypatch, is_root):
    monkeypatch.setattr(needs, "is_present", lambda need: is_root)
    assert skips.is_allowed_in_ci("this machine lacks rsync, ../shared/data") != is_root
    assert skips.is_allowed_in_ci("this machine lacks ../shared/data")
    assert not skips.is_allowed_in_ci("could not import 'trl'")


def test_property_tests_are_seeded_and_have_no_time_limits(request):
    profile = [hypothesis.settings.default]
    functions = {getattr(item, "function", None) for item in request.session.items}
    custom = [getattr(function, "_hypothesis_internal_use_settings", None) for function in functions]
    for settings in filter(None, profile + custom):
        assert settings.derandomize and settings.deadline is None
        assert hypothesis.HealthCheck.too_slow in settings.suppress_health_check

"""The Makefile installs on every Python that the README names."""

import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[1]


def test_every_pinned_version_installs_on_the_first_python_3_11():
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pairs = [line.split("==") for line in lines if not line.startswith("#")]
    pins = {canonicalize_name(name): version for name, version in pairs}
    pinned = [found for found in distributions() if pins.get(canonicalize_name(found.name)) == found.version]
    pythons = {found.name: SpecifierSet(found.metadata.get("Requires-Python", "")) for found in pinned}
    assert pythons
    assert not {name: str(allowed) for name, allowed in pythons.items() if "3.11.0" not in allowed}


def dry_run_make(target, version, folder):
    """Return the result of ``make --dry-run`` with a Python that claims this version."""
    python = folder / "python"
    # The Makefile asks with `-c CODE` and `--version`. The first runs after the version has been replaced.
    python.write_text(
        "#!/bin/sh\n"
        f'[ "$1" = -c ] || exec echo Python {version[0]}.{version[1]}\n'
        f'exec "{sys.executable}" -c "import sys; sys.version_info = {version}; $2"\n'
    )
    python.chmod(0o755)
    command = ["make", "--dry-run", "--always-make", target, f"PYTHON={python}"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(("version", "is_pinned"), [((3, 10), False), ((3, 11), True)])
def test_the_demo_takes_the_pins_only_where_they_install(version, is_pinned, tmp_path):
    result = dry_run_make("demo", version, tmp_path)
    assert result.returncode == 0 and "pip install" in result.stdout
    assert ("--constraint constraints.txt" in result.stdout) == is_pinned


def test_the_tests_refuse_python_3_10_before_they_install(tmp_path):
    result = dry_run_make("install", (3, 10), tmp_path)
    assert result.returncode != 0 and "pip install" not in result.stdout
    assert "is Python 3.10, but the tests need Python 3.11" in result.stderr
    assert "--constraint constraints.txt" in dry_run_make("install", (3, 11), tmp_path).stdout

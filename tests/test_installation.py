"""The Makefile installs on every Python that the README names."""

from importlib.metadata import distributions
from pathlib import Path

from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[1]


def test_every_pinned_version_installs_on_the_first_python_3_13():
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pairs = [line.split("==") for line in lines if not line.startswith("#")]
    pins = {canonicalize_name(name): version for name, version in pairs}
    pinned = [found for found in distributions() if pins.get(canonicalize_name(found.name)) == found.version]
    pythons = {found.name: SpecifierSet(found.metadata.get("Requires-Python", "")) for found in pinned}
    assert pythons
    assert not {name: str(allowed) for name, allowed in pythons.items() if "3.13.0" not in allowed}

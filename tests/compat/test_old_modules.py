"""Every module of every release still imports, with those of its names that the package still has."""

from __future__ import annotations

from collections import Counter
from functools import cache
from importlib import import_module

import pytest

from hf_decentral._former.moved import MODULES, PATHS
from tests.fixtures.write_api import list_modules
from tests.style.sources import ROOT

pytestmark = pytest.mark.filterwarnings("ignore:hf_decentral.* moved to:FutureWarning")
RELEASES = sorted(ROOT.glob("tests/fixtures/released_*"))
# Many names of these releases were single words, which have other meanings today.
EARLY_RELEASES = ("e7fa95d", "c773a21", "c073216", "8cd76bd", "d699a13", "e906e03")
# Later releases have a function under each of these names, which importing such a module would replace.
NOW_FUNCTIONS = ("averaging.plain", "translation.encode")


@cache
def list_present_modules():
    return list_modules(ROOT)


def find_unique_names(modules):
    """Return the names that only one module defines. Such a name is the same thing wherever it is."""
    counts = Counter(name for names in modules.values() for name in names)
    return {name for name, count in counts.items() if count == 1}


@pytest.mark.parametrize("release", RELEASES, ids=lambda folder: folder.name)
def test_every_module_imports_with_the_names_that_still_exist(release):
    lines = (release / "modules.txt").read_text().splitlines()
    released = {module: names for module, *names in map(str.split, lines)}
    kept = find_unique_names(released) & find_unique_names(list_present_modules())
    if release.name.endswith(EARLY_RELEASES):
        kept = set()
    missing = []
    for path, names in released.items():
        if path in NOW_FUNCTIONS:
            continue
        try:
            module = import_module(f"hf_decentral.{path}")
        except ModuleNotFoundError as error:
            if error.name.startswith("hf_decentral"):  # else an optional library is not installed
                missing.append(path)
            continue
        missing += [f"{path}.{name}" for name in names if name in kept and not hasattr(module, name)]
    assert not missing, "\n".join(["add these to hf_decentral/_former/moved.py:", *missing])


def test_no_old_path_hides_a_present_module():
    assert (MODULES.keys() | PATHS.keys()) & list_present_modules().keys() <= {"run"}

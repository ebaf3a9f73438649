"""A pytest plugin and helpers that decide which cells of a table of tests run in CI.

The other cells get the mark ``exhaustive``, and ``make exhaustive`` runs them. CONTRIBUTING.md says which
cells CI must keep.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any

import pytest

both_parts = pytest.mark.parametrize(
    "in_ci", [pytest.param(True, id="ci"), pytest.param(False, id="others", marks=pytest.mark.exhaustive)]
)
"""Runs a test that trains many cells in one launch twice: for the cells of CI, and for the others."""


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Iterator[None]:
    """Mark the cells of a parametrized test as exhaustive, except those that its mark ``ci_cells`` names."""
    made = yield
    cells = [item for item in made if isinstance(item, pytest.Function)] if isinstance(made, list) else []
    if cells and (mark := cells[0].get_closest_marker("ci_cells")):
        ids = [cell.callspec.id for cell in cells]
        for pattern in mark.args:
            if not any(fnmatchcase(name, pattern) for name in ids):
                raise ValueError(f"ci_cells names {pattern!r}, but {cells[0].originalname} has only {ids}")
        for cell, name in zip(cells, ids, strict=True):
            if not any(fnmatchcase(name, pattern) for pattern in mark.args):
                cell.add_marker(pytest.mark.exhaustive)
    return made


def select_cases(
    request: pytest.FixtureRequest, cases: Mapping[Any, Any], exhaustive: Collection[Any]
) -> dict[Any, Any]:
    """Return the cases that a module's fixture should train in its launch.

    The ``exhaustive`` ones are left out, unless a selected test of this module is exhaustive too.
    """
    if unknown := [name for name in exhaustive if name not in cases]:
        raise ValueError(f"{unknown} should be exhaustive, but the launch has only {list(cases)}")
    tests = [item for item in request.session.items if item.path == request.path]
    wants_all = any(test.get_closest_marker("exhaustive") for test in tests)
    return {name: case for name, case in cases.items() if wants_all or name not in exhaustive}

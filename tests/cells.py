"""A pytest plugin and helpers that decide which cells of a table of tests run in CI.

The other cells get the mark ``exhaustive``, and ``make exhaustive`` runs them. tests/README.md says which
cells CI must keep.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import pytest

_LEFT_OUT = pytest.StashKey[list[pytest.Item]]()

both_parts = pytest.mark.parametrize(
    "in_ci", [pytest.param(True, id="ci"), pytest.param(False, id="others", marks=pytest.mark.exhaustive)]
)
"""Runs a test that trains many cells in one launch twice: for the cells of CI, and for the others."""


def mark_exhaustive(values: Iterable[Any], exhaustive: Collection[Any]) -> list[Any]:
    """Return a test's parameter values, with the mark on those that ``exhaustive`` has."""
    return [pytest.param(x, marks=pytest.mark.exhaustive) if x in exhaustive else x for x in values]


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


def pytest_deselected(items: Sequence[pytest.Item]) -> None:
    """Remember the exhaustive tests that this run leaves out."""
    for item in items:
        if item.get_closest_marker("exhaustive"):
            item.config.stash.setdefault(_LEFT_OUT, []).append(item)


def _collect_names(tests: Iterable[pytest.Item]) -> set[str]:
    """Return the parameter values of these tests that are strings."""
    parametrized = (test for test in tests if hasattr(test, "callspec"))
    return {
        value for test in parametrized for value in test.callspec.params.values() if isinstance(value, str)
    }


def select_cases(
    request: pytest.FixtureRequest, cases: Mapping[Any, Any], exhaustive: Collection[Any] = ()
) -> dict[Any, Any]:
    """Return the cases that a module's fixture should train in its launch.

    If no exhaustive test of the module is selected, this leaves out each case whose name is a parameter
    value of only such tests, and the cases that ``exhaustive`` names.
    """
    if unknown := [name for name in exhaustive if name not in cases]:
        raise ValueError(f"{unknown} should be exhaustive, but the launch has only {list(cases)}")
    selected = [test for test in request.session.items if test.path == request.path]
    if any(test.get_closest_marker("exhaustive") for test in selected):
        return dict(cases)
    left_out = [test for test in request.config.stash.get(_LEFT_OUT, []) if test.path == request.path]
    unread = _collect_names(left_out) - _collect_names(selected)
    return {name: case for name, case in cases.items() if name not in unread and name not in exhaustive}

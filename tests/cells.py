"""A pytest plugin and helpers that decide which cells of a table of tests run in CI.

The other cells get the mark ``exhaustive``, and ``make exhaustive`` runs them. CONTRIBUTING.md says which
cells CI must keep.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from fnmatch import fnmatchcase
from typing import Any

import pytest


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


def split_cells(cells: Collection[Any], in_ci: Collection[Any]) -> list[Any]:
    """Return two parameter values for a test that trains many cells in one launch: CI's, and the others."""
    if unknown := [cell for cell in in_ci if cell not in cells]:
        raise ValueError(f"CI should run {unknown}, but the table has only {list(cells)}")
    return [
        pytest.param([cell for cell in cells if cell in in_ci], id="ci"),
        pytest.param([cell for cell in cells if cell not in in_ci], id="others", marks=pytest.mark.exhaustive),
    ]


def list_selected(request: pytest.FixtureRequest, parameter: str) -> list[Any]:
    """Return the values of a parameter in the selected tests that use a module's fixture.

    A fixture that trains a whole table in one launch calls this, to leave out the cells that nobody reads.
    """
    values = []
    for item in request.session.items:
        if item.module is request.module and request.fixturename in item.fixturenames:
            params = item.callspec.params if hasattr(item, "callspec") else {}
            if parameter in params and params[parameter] not in values:
                values.append(params[parameter])
    return values

"""Two rules for all modules that neither ruff nor import-linter can check."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path

from tests.sources import INSIDE, PATHS, module_name, places


def imported(path: Path) -> Iterator[str]:
    """Every module of this package that a module imports, wherever the import stands."""
    for _, node in places([path], ast.Import, ast.ImportFrom):
        if isinstance(node, ast.Import):
            yield from (item.name for item in node.names if item.name.startswith("hf_decentral"))
        elif isinstance(node, ast.ImportFrom) and (node.module or "").startswith("hf_decentral"):
            # `from hf_decentral import topology` names a room too
            yield from (f"{node.module}.{item.name}" for item in node.names)


def test_no_module_needs_itself():
    """No circle of imports, also none that an import inside a function or for typing opens."""
    paths = {module_name(path): path for path in INSIDE}
    needs = {
        # a name that is no module stands in one
        module: {item if item in paths else item.rpartition(".")[0] for item in imported(path)}
        for module, path in paths.items()
    }
    del needs["hf_decentral.features"]  # whose table names the features for type checkers
    TopologicalSorter(needs).prepare()  # its error names the circle


def test_no_collective_unpickles():
    """Values from other hosts go through sync/transport/messages.py; only a script's own gather() pickles."""
    banned = {"all_gather_object", "gather_object", "Unpickler"}
    banned |= {f"{verb}_object_list" for verb in ("broadcast", "scatter", "send", "recv")}
    found = [place for place, node in places(PATHS, ast.alias) if node.name in banned]
    found += [place for place, node in places(PATHS, ast.ImportFrom) if node.module == "pickle"]
    for place, node in places(PATHS, ast.Attribute):
        if node.attr in banned or (getattr(node.value, "id", "") == "pickle" and "load" in node.attr):
            found.append(place)
    found += [place for place, node in places(PATHS, ast.Attribute) if is_plugins_gather(node)]
    as_torch = [
        "hf_decentral/sync/transport/small_collectives.py"
    ] * 3  # runs the banned functions for a script
    as_trl = "hf_decentral/features/trl/patches.py"  # joins four of GRPOTrainer's own calls into one
    assert sorted(place.partition(":")[0] for place in found) == [
        as_trl,
        "hf_decentral/plugin/objects.py",
        *as_torch,
    ]


def is_plugins_gather(node: ast.Attribute) -> bool:
    return node.attr == "gather" and ast.unparse(node.value).endswith("plugin")

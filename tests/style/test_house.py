"""The rules of the house: few arguments, imports that point down and no circles.

One test holds a rule for all modules, since a test for each would take longer to report than to run.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path

from tests.style.sources import INSIDE, PACKAGE, PATHS, TEXTS, module_name, name, places

# From the ground of the house up; a room may import what stands to its left.
ROOMS = (
    "errors",
    "utils",
    "features",
    "migrations",
    "rounds",
    "hook",
    "startup",
    "topology",
    "sync.codecs",
    "sync.transport",
    "sync.chooser",
    "sync.replicas",
    "migrations.tensors",
    "sync.gossip.averaging",
    "sync.gossip",
    "sync.allreduce.reducer",
    "sync.allreduce",
    "sync.handlers",
    "research",
    "optimizers",
    "job.config",
    "job.planner",
    "job.checkpoint",
    "job.balance",
    "job.elastic",
    "plugin",
    "trainer",
    "features.auto",
    "script_patches",
    "run",
    "launch",
    "tools.text",
    "tools.simulator",
    "tools.bench",
    "tools.experiments",
    "cli",
)
ARGUMENTS = 7


def constructor_arguments(cls: ast.ClassDef) -> int:
    """Arguments besides self, and besides an optimizer's parameters and flags, which torch fixes."""
    for node in cls.body:
        if isinstance(node, ast.FunctionDef) and node.name == "__init__":
            given = [*node.args.posonlyargs, *node.args.args, *node.args.kwonlyargs]
            fixed = ("self", "params", "foreach", "fused", "decoupled_weight_decay")
            return len([item for item in given if item.arg not in fixed])
    return 0


def test_constructors_take_few_arguments():
    classes = places(INSIDE, ast.ClassDef)
    assert not [f"{place} {node.name}" for place, node in classes if constructor_arguments(node) > ARGUMENTS]


def test_no_asserts_and_nothing_left_to_do():
    assert not [place for place, _ in places(PATHS, ast.Assert)]
    marks = ("TODO", "FIXME", "XXX")
    assert not [f"{name(path)}: {mark}" for path, text in TEXTS.items() for mark in marks if mark in text]


def imported(path: Path) -> Iterator[str]:
    """Every module of this package that a module imports, wherever the import stands."""
    for _, node in places([path], ast.Import, ast.ImportFrom):
        if isinstance(node, ast.Import):
            yield from (item.name for item in node.names if item.name.startswith("hf_decentral"))
        elif isinstance(node, ast.ImportFrom) and (node.module or "").startswith("hf_decentral"):
            # `from hf_decentral import topology` names a room too
            yield from (f"{node.module}.{item.name}" for item in node.names)


def find_room(module: str) -> str | None:
    """The innermost room that a module, or a name in it, stands in."""
    return max((r for r in ROOMS if f"{module}.".startswith(f"hf_decentral.{r}.")), key=len, default=None)


def list_rooms_imported_by(folder: str) -> set[str | None]:
    return {find_room(module) for path in (PACKAGE / folder).rglob("*.py") for module in imported(path)}


def test_imports_point_down():
    wrong = []
    for path in INSIDE:
        if path == PACKAGE / "__init__.py":
            continue
        room = find_room(module_name(path))
        if room is None:  # only the docstring of a folder of rooms
            assert path.name == "__init__.py" and not [*imported(path)], f"{name(path)} stands in no room"
            continue
        for module in imported(path):
            other = find_room(module)
            if other and ROOMS.index(other) > ROOMS.index(room):
                wrong.append(f"{name(path)} imports {module}")
    assert not wrong


def test_the_core_imports_no_tool():
    """Only the commands and the package's lazy names may."""
    outside = ("tools", "cli", "__init__.py")
    core = [path for path in INSIDE if path.relative_to(PACKAGE).parts[0] not in outside]
    tools = ("hf_decentral.tools", "hf_decentral.simulate")
    assert core and not [name(path) for path in core for module in imported(path) if module.startswith(tools)]


def test_all_reduce_does_not_import_gossip():
    """The order of the rooms rules out the reverse."""
    needed = list_rooms_imported_by("sync/allreduce")
    assert "sync.codecs" in needed and not needed & {"sync.gossip", "sync.gossip.averaging"}


def test_no_module_needs_itself():
    """No circle of imports, also none that an import inside a function or for typing opens."""
    paths = {module_name(path): path for path in INSIDE}
    needs = {
        # a name that is no module stands in one
        module: {item if item in paths else item.rpartition(".")[0] for item in imported(path)}
        for module, path in paths.items()
    }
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
    assert [place.partition(":")[0] for place in found] == [
        "hf_decentral/plugin/objects.py",
        *as_torch,
        as_trl,
    ]


def is_plugins_gather(node: ast.Attribute) -> bool:
    return node.attr == "gather" and ast.unparse(node.value).endswith("plugin")


def test_no_relative_imports():
    assert not [place for place, node in places(PATHS, ast.ImportFrom) if node.level]


def test_errors_say_what_to_do():
    """An error of the package has what was given, what was expected and what to do, in this order."""
    classes = {node.name for _, node in places([PACKAGE / "errors.py"], ast.ClassDef)}
    assert not [
        place
        for place, node in places(PATHS, ast.Call)
        if getattr(node.func, "id", "") in classes and (len(node.args) < 3 or node.keywords)
    ]

"""The architecture page lists the features, a short reading path, and a gossip run's real wrappers."""

import ast
import re
from functools import partial

import pytest

from hf_decentral.sync.replicas.module_hooks import CopySafeModuleHook
from hf_decentral.utils.patching import WrappedMethod
from tests.manual import read_page, read_table
from tests.processes import run
from tests.sources import PACKAGE
from tests.trainer import runs


def test_the_table_has_every_feature():
    listed = {folder for [folder], *_ in read_table("architecture.md", "features/auto/")}
    assert listed == {f"features/{path.parent.name}/" for path in PACKAGE.glob("features/*/__init__.py")}


def test_the_reading_path_has_under_3000_lines():
    lines = 0
    for [file], names, _ in read_table("architecture.md", "startup.py"):
        source = (PACKAGE / file).read_text()
        functions = {node.name: node for node in ast.walk(ast.parse(source)) if type(node) is ast.FunctionDef}
        lengths = [functions[name].end_lineno - functions[name].lineno + 1 for name in names]
        lines += sum(lengths) or source.count("\n")
    assert lines < 3000


def find_file(function):
    """Return the file that defines a wrapper or a hook, relative to the package's folder."""
    function = getattr(function, "hook", function)  # torch wraps a module's pre-hook for loading.
    if isinstance(function, CopySafeModuleHook):
        function = function._callback
    while isinstance(function, partial):
        function = function.func
    return function.__module__.removeprefix("hf_decentral.").replace(".", "/") + ".py"


def list_wrappers_and_hooks(rank, folder):
    trainer = runs.shallow_trainer(folder, topology="aer", optim="accumadam", max_steps=1)
    trainer.train()
    optimizer = trainer.optimizer.optimizer
    objects = {
        "trainer": trainer,
        "accelerator": trainer.accelerator,
        "optimizer": optimizer,
        "model": trainer.model,
    }

    found = set()
    for label, instance in objects.items():
        for name, value in vars(instance).items():
            if isinstance(value, WrappedMethod):
                found |= {(label, name, find_file(wrapper)) for wrapper in value.wrappers.values()}
            elif name.endswith("_hooks") and value:
                # The table names a hook as torch's register_*() methods do.
                kind = name.removeprefix("_optimizer").removeprefix("_").removesuffix("s")
                found |= {(label, kind, find_file(hook)) for hook in value.values()}

    pre_hooks = [getattr(hook, "__name__", "") for hook in optimizer._optimizer_step_pre_hooks.values()]
    post_hooks = [getattr(hook, "__name__", "") for hook in optimizer._optimizer_step_post_hooks.values()]
    return found, pre_hooks, post_hooks


@pytest.mark.processes
@pytest.mark.quick
def test_the_table_has_the_wrappers_and_hooks_of_a_gossip_run(tmp_path):
    found, pre_hooks, post_hooks = run(2, list_wrappers_and_hooks, str(tmp_path))[0]

    rows = read_table("architecture.md", "optimizer")
    listed = {(label, name, file) for [label], names, [file], _ in rows for name in names}
    assert listed == found

    named = re.search(r"Two hooks do the method:\*\* `(\w+)` and `(\w+)`", read_page("architecture.md"))
    assert named[1] in pre_hooks
    assert named[2] in post_hooks

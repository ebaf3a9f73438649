"""The list of patches is complete, its names exist, and a name that a library has dropped is noticed."""

import ast
import inspect
import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pkgutil import resolve_name
from types import FunctionType

import pytest
import torch.distributed as dist
import transformers.trainer
from accelerate import Accelerator
from torch.nn.parallel import DistributedDataParallel
from transformers import Trainer
from transformers.trainer_callback import CallbackHandler

from hf_decentral import DecentralizedPlugin
from hf_decentral.errors import LaunchError
from hf_decentral.trainer.lockstep import SyncedCallbackHandler
from hf_decentral.trainer.trainers import DecentralizedTrainerMixin
from hf_decentral.utils import patch_list
from hf_decentral.utils.launched import FOLDER_VARIABLE
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patch_list import check_patched_names, list_patches
from tests.declarations import load_declarations
from tests.sources import INSIDE, TEXTS, places
from tests.trainer import runs
from tests.versions import IS_OLD

BY_NAME = re.compile(r"(setattr\((trainer|accelerator|self)|(replace_method|_wrap)\([\w.]+), name,")
PATCHING = re.compile(r"\b(setattr|replace_method|_wrap|temporarily_set_attributes|Overlay)\(")


def list_rows():
    load_declarations()
    return [(owner, row, name) for owner, row in list_patches() for name in row.names.split()]


def test_every_name_and_home_exists():
    for owner, row, name in list_rows():
        assert find_spec(f"hf_decentral.{row.home}") and row.if_missing in ("warn", "raise", "ignore")
        if not find_spec(re.split("[.:]", owner)[0]) or (IS_OLD and row.if_missing == "ignore"):
            continue
        assert resolve_name(f"{owner}.{name}" if ":" in owner else f"{owner}:{name}")


def list_replaced_names():
    """Yield each name that the package may set on another object, and where."""
    paths = [path for path in INSIDE if path.parent.name not in ("simulator", "bench")]
    for place, node in places(paths, ast.Attribute):
        if isinstance(node.ctx, ast.Store) and ast.unparse(node.value) != "self":
            yield place, node.attr
    for place, node in places(paths, ast.Subscript):
        if isinstance(node.ctx, ast.Store):
            yield place, getattr(node.slice, "value", "")
    for place, node in places(paths, ast.Call):
        if PATCHING.match(f"{getattr(node.func, 'id', '')}("):
            yield from ((place, keyword.arg) for keyword in node.keywords)
            yield from ((place, getattr(argument, "value", "")) for argument in node.args)
    in_loops = [path for path in paths if BY_NAME.search(TEXTS[path])]
    for place, node in places(in_loops, ast.Tuple, ast.List):
        yield from ((place, getattr(item, "value", "")) for item in node.elts)
    for kind in (DecentralizedTrainerMixin, SyncedCallbackHandler):
        yield from ((kind.__name__, name) for name in vars(kind))


def test_every_replaced_function_is_listed():
    owners = (Trainer, CallbackHandler, transformers.trainer, Accelerator, DistributedDataParallel)
    owners += (dist.distributed_c10d, sys.modules[DistributedDataParallel.__module__])
    functions = {
        name for owner in owners for name, value in vars(owner).items() if type(value) is FunctionType
    }
    unlisted = functions - {name.rpartition(".")[2] for *_, name in list_rows()}
    found = [f"{place} {name}" for place, name in list_replaced_names() if name in unlisted]
    assert not found, "\n".join(["add these to hf_decentral/utils/patch_list.py:", *found])


FINDS_STANDARD_PATCHES = """
import sys, types
from transformers import Trainer
for module_name, module in sys.modules.copy().items():
    if module_name.partition(".")[0] not in sys.stdlib_module_names:
        continue
    owners = {module_name: module}
    for kind in list(vars(module).values()):  # looking at a lazy import may add a name
        if isinstance(kind, type) and kind.__module__ == module_name:
            owners[f"{module_name}:{kind.__name__}"] = kind
    for owner, target in owners.items():
        for name, value in list(vars(target).items()):
            while value is not None:  # another library may have wrapped the patch
                function = value.__func__ if isinstance(value, types.MethodType) else value
                is_function = isinstance(function, types.FunctionType)
                home = function.__globals__.get("__name__") if is_function else type(function).__module__
                if callable(function) and str(home).startswith("hf_decentral."):
                    print("patched", owner, name, id(value))
                value = vars(function).get("__wrapped__") if is_function else None
"""


@pytest.mark.exhaustive
@pytest.mark.processes
def test_every_patch_of_the_standard_library_is_listed(tmp_path):
    (tmp_path / "script.py").write_text(FINDS_STANDARD_PATCHES)
    worker = {"DECENTRAL_SAME_BATCH": "1", "LOCAL_WORLD_SIZE": "2", FOLDER_VARIABLE: str(tmp_path)}
    (tmp_path / "file journal").write_text('[1, "end", 0]\n')  # the other worker
    command = [sys.executable, "-m", "hf_decentral.run", tmp_path / "script.py"]
    ended = subprocess.run(command, env=os.environ | worker, capture_output=True, text=True, timeout=200)
    found = {
        (owner, name): patch for owner, name, patch in re.findall("patched (.+) (.+) (.+)", ended.stdout)
    }
    listed = {(owner, name) for owner, _, name in list_rows()}
    assert not ended.returncode and {("os", "stat"), ("random", "seed")} <= found.keys(), ended.stderr
    # A module that imports a patched function has that same object.
    known = {found[place] for place in found.keys() & listed}
    assert not [place for place, patch in found.items() if patch not in known]
    assert sum(re.split("[.:]", owner)[0] in sys.stdlib_module_names for owner, _ in listed) <= 22


def test_the_check_is_silent_and_imports_nothing(monkeypatch, caplog):
    warn_once.cache_clear()
    monkeypatch.delitem(sys.modules, "transformers.trainer")
    before = set(sys.modules)
    check_patched_names()
    assert set(sys.modules) == before and not caplog.records


def test_a_missing_name_of_torch_is_a_warning(monkeypatch, caplog):
    warn_once.cache_clear()
    monkeypatch.delattr(DistributedDataParallel, "_pre_forward")
    check_patched_names()
    assert "has no _pre_forward, so hf_decentral.sync.replicas.ddp may fail" in caplog.text


def test_a_missing_method_of_the_trainer_stops_only_those_who_load_ours(monkeypatch):
    monkeypatch.delattr(Trainer, "_finalize_training")
    with pytest.raises(LaunchError, match="_finalize_training"):
        check_patched_names()
    for module in list(sys.modules):
        if module.startswith(("hf_decentral.trainer", "hf_decentral.features.")):
            monkeypatch.delitem(sys.modules, module)
    check_patched_names()


def test_every_private_attribute_of_a_trainer_or_accelerator_that_we_read_is_listed():
    source = inspect.getsource(transformers.trainer) + inspect.getsource(sys.modules[Accelerator.__module__])
    rows = [row for rows in patch_list.PRIVATE_NAMES.values() for row in rows]
    rows += [*patch_list.ACCELERATOR_ATTRIBUTES, patch_list.TRAINER_ATTRIBUTES]
    rows += [patch_list.TRAINING_LOOP_ATTRIBUTES, *(row for _, row, _ in list_rows())]
    listed = {name for row in rows for name in row.names.split()}
    unlisted = set(re.findall(r"self\.(_[a-z]\w*)", source)) - listed
    found = [
        f"{place} {node.attr}"
        for place, node in places(INSIDE, ast.Attribute)
        if node.attr in unlisted
        and isinstance(node.ctx, ast.Load)
        and ast.unparse(node.value).endswith(("trainer", "accelerator"))
    ]
    assert not found, "\n".join(["add these to hf_decentral/utils/patch_list.py:", *found])


def test_the_installed_libraries_have_the_private_attributes(tmp_path, caplog):
    warn_once.cache_clear()
    runs.shallow_trainer(str(tmp_path), max_steps=1, topology="ring").train()
    assert "install a newer hf-decentral" not in caplog.text


def test_a_renamed_attribute_of_the_accelerator_is_named_before_it_is_read():
    accelerator = Accelerator(cpu=True)
    del accelerator._optimizers
    with pytest.raises(LaunchError, match=r"Accelerator of accelerate \S+ has no _optimizers"):
        DecentralizedPlugin("ring").attach(accelerator)


def test_a_renamed_mark_of_prepared_objects_is_a_warning(monkeypatch, caplog):
    stock = Accelerator.prepare_scheduler

    def prepare_scheduler(self, scheduler):
        del scheduler._is_accelerate_prepared
        return stock(self, scheduler)

    warn_once.cache_clear()
    monkeypatch.setattr(Accelerator, "prepare_scheduler", prepare_scheduler)
    patch_list.check_accelerator_attributes(Accelerator(cpu=True))
    assert "has no _is_accelerate_prepared" in caplog.text


def test_a_renamed_attribute_of_the_trainer_is_named_before_it_is_read(monkeypatch, tmp_path):
    unreadable = property(fset=lambda trainer, value: None)
    monkeypatch.setattr(Trainer, "_train_batch_size", unreadable, raising=False)
    with pytest.raises(LaunchError, match=r"Trainer of transformers \S+ has no _train_batch_size"):
        runs.shallow_trainer(str(tmp_path), max_steps=1, topology="ring")

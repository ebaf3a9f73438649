"""Under each library, a Trainer has the same weights and checkpoints with and without AccumAdam's packs."""

import os
from functools import partial
from importlib.util import find_spec
from typing import NamedTuple
from unittest.mock import patch

import pytest
import torch
from transformers import PrinterCallback, TrainerCallback

from hf_decentral import AccumAdamW, DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.job.config import settings
from hf_decentral.optimizers import accum_members
from hf_decentral.sync.replicas.parameters import list_nested_optimizers
from tests.cells import both_parts
from tests.features.elastic import hosts
from tests.features.sharded.backends import jobs
from tests.features.sharded.deepspeed import runs
from tests.twins import runs as twins
from tests.versions import needs_fsdp_on_cpus

pytestmark = pytest.mark.processes
STEPS, SAVED_STEP = 5, 3  # the checkpoint is inside a window
CHECKPOINT = f"checkpoint-{SAVED_STEP}"
OPTIONS = {"max_steps": STEPS, "save_strategy": "steps", "save_steps": SAVED_STEP}
STOCK_FSDP1 = "stock FSDP1"  # the plugin runs an FSDP1 job with FSDP2
LIBRARIES = ("DDP", STOCK_FSDP1, "FSDP1", "FSDP2", "ZeRO-2", "ZeRO-3")
# FSDP2's parameters are DTensors, and ZeRO gives the optimizer one flat buffer at a time.
WITH_PACKS = ("DDP", STOCK_FSDP1)


class Result(NamedTuple):
    weights: dict[str, torch.Tensor]
    has_packed: bool


class FindPacks(TrainerCallback):
    """Asks the optimizer's plan, since reading its state would end a DDP node's slicing."""

    has_packed = False

    def on_step_end(self, args, state, control, optimizer, **kwargs):
        self.has_packed |= bool(list_nested_optimizers(optimizer)[-1]._pack_plan.batches)


def train(trainer, checkpoint):
    finder = FindPacks()
    trainer.add_callback(finder)
    trainer.remove_callback(PrinterCallback)
    with patch.object(settings, "choose_short_window", wraps=settings.choose_short_window) as choose:
        trainer.train(checkpoint and str(checkpoint))
    if isinstance(trainer, DecentralizedTrainer):
        assert choose.call_args_list[0].args == (2, STEPS), "the window must count nodes, not processes"
        return Result(jobs.read_weights(trainer.model), finder.has_packed)
    return Result(twins.read_weights(trainer.model), finder.has_packed)


def train_with_plugin(library, folder, checkpoint=None):
    with jobs.open_trainer(folder, library, save_workers=True, **OPTIONS) as trainer:
        return train(trainer, checkpoint)


def train_with_stock_fsdp1(folder, checkpoint=None):
    job = twins.Job("fsdp1", "decoder")
    with twins.launch(job):
        trainer = twins.make_trainer(folder, job, **OPTIONS)
        trainer.optimizer_cls_and_kwargs = AccumAdamW, {"lr": 1e-2, "horizon": "short"}
        return train(trainer, checkpoint)


def train_as_host(rank, store, folder, checkpoint=None):
    hosts.start_lighthouse(rank, store)
    options = OPTIONS | {"topology": "complete", "slots": 2, "optim": "accumadam", "learning_rate": 1e-2}
    args = DecentralizedTrainingArguments(str(folder), use_cpu=True, disable_tqdm=True, **options)
    trainer = DecentralizedTrainer(runs.load_model(), args, train_dataset=runs.make_samples())
    result = train(trainer, checkpoint)
    store.set(f"{rank} ended {folder}", "")
    store.wait([f"0 ended {folder}", f"1 ended {folder}"])
    return result


def train_and_resume(train_once, folder, checkpoint=CHECKPOINT):
    """Return the results of a whole and a resumed run with packs, and then of both without packs."""

    def train_twice(root):
        whole = train_once(root / "whole")
        return whole, train_once(root / "resumed", root / "whole" / checkpoint)

    os.environ.update(DS_ACCELERATOR="cpu", MODEL=str(folder.parent / "model"))
    packed = train_twice(folder / "packed")
    with patch.dict(accum_members.MAX_ELEMENTS, cpu=0):
        return packed, train_twice(folder / "single")


def train_on_nodes(library, folder):
    train_once = train_with_stock_fsdp1 if library == STOCK_FSDP1 else partial(train_with_plugin, library)
    return train_and_resume(train_once, folder)


def train_on_hosts(rank, store, folder):
    return train_and_resume(partial(train_as_host, rank, store), folder, f"slot-{rank}/{CHECKPOINT}")


def read_tensor_file_sizes(folder):
    files = [path for path in folder.rglob("*") if path.suffix in (".pt", ".bin", ".safetensors")]
    return {path.relative_to(folder): path.stat().st_size for path in files if "args" not in path.name}


def check_packs_change_nothing(results, folder, forms_packs):
    for with_packs, without_packs in results:
        for found, expected in zip(with_packs, without_packs, strict=True):
            assert found.has_packed == forms_packs and not expected.has_packed
            torch.testing.assert_close(found.weights, expected.weights, rtol=0, atol=0)
    sizes = read_tensor_file_sizes(folder / "packed")
    assert sizes and sizes == read_tensor_file_sizes(folder / "single")


@pytest.mark.exhaustive
@needs_fsdp_on_cpus
@both_parts
def test_two_nodes_end_with_the_same_bits(in_ci, tmp_path, subtests):
    libraries = [name for name in LIBRARIES if (name == "DDP") == in_ci]
    libraries = [name for name in libraries if "ZeRO" not in name or find_spec("deepspeed")]
    runs.write_model(tmp_path / "model")
    results = twins.run_on_nodes({name: (train_on_nodes, name, tmp_path / name) for name in libraries})
    for name in libraries:
        with subtests.test(name):
            check_packs_change_nothing(results[name], tmp_path / name, name in WITH_PACKS)
            for (whole, resumed), _ in results[name]:
                torch.testing.assert_close(resumed.weights, whole.weights, rtol=0, atol=0)


@pytest.mark.python313
@pytest.mark.exhaustive
def test_an_elastic_run_ends_with_the_same_bits(tmp_path):
    runs.write_model(tmp_path / "model")
    results = hosts.run(2, train_on_hosts, tmp_path / "elastic")
    check_packs_change_nothing(results, tmp_path / "elastic", forms_packs=True)

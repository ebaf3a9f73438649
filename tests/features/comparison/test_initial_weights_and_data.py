"""Two machines send only the weights that differ, and name other base weights, and refuse other data."""

import gc
import os
import re
from contextlib import nullcontext
from unittest.mock import patch

import datasets
import pytest
import torch
from tokenizers import Tokenizer, models
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from transformers import PreTrainedTokenizerFast

from hf_decentral.errors import MismatchError
from hf_decentral.script_patches.ddp import DDPPatches
from hf_decentral.script_patches.flags import DecentralFlagExtractor
from hf_decentral.sync.replicas import initial_weights
from tests.plugin import sharded_accelerator as sharded
from tests.plugin.loops import accelerator
from tests.plugin.machines import GOSSIP, MODES, PLAIN, attach, become_machine, observe, train_loop
from tests.processes import run
from tests.trainer import runs

pytestmark = pytest.mark.processes
BASE_BYTES = 2_000_000


def add_base(model, changed=False):
    model.base = nn.Parameter(torch.ones(1000, BASE_BYTES // 4000), requires_grad=False)
    model.base[-1, -1] += changed
    return model


def _weights_in_loops(rank):
    become_machine(rank)
    gc.freeze()
    gc.disable()
    DDPPatches(DecentralFlagExtractor({}, [], []))
    initial_weights.MESSAGE_BYTES, results = 300_000, []
    for settings in [*MODES, None, "ddp"]:
        for changed in (False, True):
            torch.manual_seed(rank)
            model = add_base(nn.Linear(2, 1), changed and rank)
            model.original_module = nn.Linear(2, 1).requires_grad_(False)  # as PEFT keeps of a fresh head
            model.register_buffer("mask", torch.full((3, 2), bool(rank)).t())
            with (
                patch("hf_decentral.features.report.final_report._MIN_TRANSFER_SECONDS", 1e-9),
                observe() as seen,
            ):
                train_loop(model, settings)
            if rank:
                gc.collect()  # workers need not forget an earlier run at the same time
            assert not model.mask.any()
            results.append(runs.weights(model).double().sum())
            if rank == 0:
                assert round(seen.sent / BASE_BYTES, 1) == changed, (settings, seen.sent)
                assert ("weights on rented" in seen.text) == ("'base'" in seen.text) == changed
                assert f"start     {'2 MB' if changed else '30 B'}" in seen.text, seen.text
    _check_ddp_options(rank)
    return results


def _check_ddp_options(rank):
    model = add_base(nn.Linear(2, 1), rank)
    DistributedDataParallel(model, init_sync=False)
    model._ddp_params_and_buffers_to_ignore = ["base"]
    model.register_buffer("packed", torch.zeros(1_250_000))
    with observe() as seen:
        DistributedDataParallel(model)
    assert model.base[-1, -1] == 1 + rank and ("5 MB" in seen.text) == (rank == 0)
    model.packed = torch.zeros(3, dtype=[torch.float16, torch.bfloat16][rank])
    with pytest.raises(MismatchError, match="packed"):
        DistributedDataParallel(model)
    with pytest.raises(RuntimeError, match="DDP expects same model"):
        DistributedDataParallel(nn.Linear(2, 1, bias=bool(rank)))


def test_loops_and_ddp_scripts_send_only_the_weights_that_differ():
    first, second = run(2, _weights_in_loops)
    assert first == second


def _weights_in_shards(rank):
    become_machine(rank // 2)
    cases = [(settings, True, False) for settings in (*MODES[:3], None)]
    for settings, efficient, changed in [
        *cases,
        (GOSSIP, True, True),
        (PLAIN, False, True),
        (MODES[1], False, True),
    ]:
        own = sharded.accelerator(2, 2)
        own.state.fsdp_plugin.cpu_ram_efficient_loading = efficient
        attach(own, settings)
        model = add_base(runs.model(), changed and rank >= 2)
        if efficient and rank % 2:
            model.base.zero_()  # transformers loads weights in a machine's first process only
        with observe() as seen:
            model, _ = own.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
        assert model.base.full_tensor().eq(1).all() and not model.base.requires_grad
        assert ("weights on rented" in seen.text) == (changed and rank == (0 if efficient else 1))
        if not changed:  # once inside each machine
            assert round(seen.sent / BASE_BYTES, 1) == (rank % 2 == 0), (settings, seen.sent)


@pytest.mark.exhaustive
def test_sharded_workers_send_only_the_weights_that_differ():
    run(4, _weights_in_shards, timeout=60)


def _trainers(rank, folder):
    from peft import LoraConfig, get_peft_model

    become_machine(rank)
    for k, settings in enumerate(MODES):
        steps = {"max_steps": 2, "save_strategy": "steps", "save_steps": 1, "eval_strategy": "steps"}
        args = runs.DecentralizedTrainingArguments(**runs.settings(f"{folder}/{k}", **settings, **steps))
        base = runs.model(n_positions=BASE_BYTES // 32)
        torch.manual_seed(rank)
        model = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
        own = runs.DecentralizedTrainer(model, args, train_dataset=runs.Rows(), eval_dataset=runs.Rows(4))
        with observe() as seen:
            metrics = own.train().metrics
            own.train(f"{folder}/{k}/checkpoint-1")
        assert seen.sent < BASE_BYTES and "differ" not in seen.text, (settings, seen)
        assert rank or metrics["sync_transfer_bytes"] == 8 * 16 * 4  # lora_A
    for allowed in ([], ["data"]):
        become_machine(rank, allowed)
        own = runs.shallow_trainer(folder, **PLAIN, balance="3,1", max_steps=2, eval_strategy="steps")
        own.train_dataset.ids[5, 0] ^= rank
        own.eval_dataset = {"news": runs.Rows(9)}
        own.eval_dataset["news"].ids[0, 0] ^= rank
        own.processing_class = PreTrainedTokenizerFast(
            tokenizer_object=Tokenizer(models.WordLevel({"ab"[rank]: 0}))
        )
        parts = "24 samples each; see ids.*'news' has other samples or another order on rented.*tokenizer"
        if allowed:
            with observe() as seen:
                own.train()
            assert not own.plugin.handler.state.shares.is_balanced
            assert len(re.findall(parts, seen.text)) == (rank == 0), seen.text
        else:
            with pytest.raises(MismatchError, match=f"(?s){parts}.*--allow-different data"):
                own.train()


@pytest.mark.exhaustive
def test_trainers_send_no_base_weights_and_refuse_other_data(tmp_path):
    run(2, _trainers, str(tmp_path))


def _data_in_loops(rank):
    become_machine(rank)
    for settings in (None, GOSSIP, PLAIN | {"balance": "3,1"}):
        for is_late, changed in ((False, True), (True, True), (True, False)):
            plugin, model = attach(own := accelerator(), settings), nn.Linear(2, 1)
            loader = DataLoader(rows := torch.zeros(16, 2), 4)
            rows[3] += changed and rank
            balances = "balance" in (settings or ())
            with pytest.raises(MismatchError, match="loader 1 has other") if changed else nullcontext():
                if rank == 0 and not changed:
                    own.prepare(DataLoader(torch.ones(5, 2)))  # evaluates alone
                loader = loader if is_late else own.prepare(loader)
                model, optimizer = own.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
                loader = own.prepare(loader) if is_late else loader
                for batch in plugin.balance(loader) if balances else loader:
                    own.backward(model(batch).mean())
                    optimizer.step()
            own.wait_for_everyone()
            assert not balances or plugin.handler.state.shares.is_balanced != changed


@pytest.mark.exhaustive
def test_loops_refuse_other_data_whenever_the_loader_is_prepared():
    run(2, _data_in_loops)


def make_table(rows=40):
    ids = torch.randint(runs.VOCABULARY, (rows, 8), generator=torch.Generator().manual_seed(0)).tolist()
    return datasets.Dataset.from_dict({"input_ids": ids, "labels": ids})


class OwnLoader(runs.DecentralizedTrainer):
    def get_train_dataloader(self):
        return DataLoader(self.train_dataset, 2, collate_fn=self.data_collator)


class OneSplit(runs.DecentralizedTrainer):
    def _get_dataloader(self, dataset, **kwargs):
        return super()._get_dataloader(dataset["a"], **kwargs)

    def _get_train_sampler(self, dataset):
        return super()._get_train_sampler(self.train_dataset["a"])


def _shuffles_and_shards(rank, folder):
    become_machine(rank)
    os.environ["LOCAL_WORLD_SIZE"] = "1"
    table = make_table()
    shuffled = table.shuffle(seed=rank)

    def train(data, kind=runs.DecentralizedTrainer):
        args = runs.DecentralizedTrainingArguments(**runs.settings(folder, **GOSSIP, max_steps=1))
        trainer = kind(runs.shallow_model(), args, train_dataset=data)
        with observe() as seen:
            trainer.train()
        return trainer, seen.text

    for data in (shuffled, shuffled.select(range(30)), table.select(range(40 - rank))):
        with pytest.raises(MismatchError, match="the training data has"):
            train(data)
    with pytest.raises(MismatchError, match="the training data 'a' has other samples"):
        train(datasets.DatasetDict(a=shuffled, b=table), OneSplit)

    assert "machines differ" not in train(shuffled, OwnLoader)[1]
    assert ("is a separate shard on rented" in train(table.shard(2, rank))[1]) == (rank == 0)
    counted = runs.Rows()
    counted.visits = [rank] * len(counted)
    trainer, text = train(counted)
    assert "machines differ" not in text

    # After training, an error would lose the model.
    output = trainer.predict(shuffled)
    assert output.label_ids.tolist() == shuffled[:]["labels"]
    assert output.metrics["test_loss"] == pytest.approx(trainer.evaluate(table)["eval_loss"], rel=1e-5)


def _loop_on_unequal_shards(rank):
    become_machine(rank)
    attach(own := accelerator(), GOSSIP)
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    batches = len(DataLoader(torch.zeros(9 - rank, 2), 2))
    with observe() as seen:
        own.prepare(model, optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, batches))
    return "may change the result: the scheduler's T_max is 4 on rented" in seen.text


@pytest.mark.exhaustive
def test_a_schedule_may_follow_the_size_of_a_shard():
    assert run(2, _loop_on_unequal_shards) == [True, False]


def test_an_unseeded_shuffle_is_refused_and_shards_are_not(tmp_path):
    run(2, _shuffles_and_shards, str(tmp_path))

"""With ``same_batch``, transforms and collators draw the random numbers of the stock Trainer alone."""

import random
from functools import partial

import numpy as np
import pytest
import torch
from transformers import DataCollatorForLanguageModeling, default_data_collator

from tests import processes
from tests.features.balance.fallbacks import record_fallback_warnings
from tests.features.balance.tiny_models import build, make_texts, make_tokenizer
from tests.features.same_batch.runs import assert_same_run, make_trainer, train
from tests.trainer import runs

pytestmark = [pytest.mark.processes, pytest.mark.exhaustive]
DRAWS = {
    "nothing": lambda: 1,
    "python": lambda: random.randrange(32),
    "numpy": lambda: np.random.randint(32),
    "torch": lambda: torch.randint(32, ()),
}


class Augmented(runs.Rows):
    def __init__(self, source):
        super().__init__(25)  # an epoch ends with one sample, which leaves a worker idle
        self.source, self.loads = source, 0

    def __getitem__(self, index):
        self.loads += 1
        ids = (self.ids[index] + DRAWS[self.source]()) % 32
        return {"input_ids": ids, "labels": ids}


def mask(**options):
    return DataCollatorForLanguageModeling(make_tokenizer(mask_token="w31"), mlm_probability=0.6, **options)


def collate_with_flag(samples):
    return default_data_collator(samples) | {"return_dict": True}


SPLIT = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 3}
PROCESSES = {"dataloader_num_workers": 2}
GROUPED = {"train_sampling_strategy": "group_by_length"}
# What the data set draws from, the script's arguments, and what makes the collator.
CASES = {
    **{source: (source, {}, None) for source in DRAWS},
    "split": ("torch", SPLIT, None),
    "grouped": ("torch", GROUPED, None),
    "processes": ("numpy", SPLIT | PROCESSES, None),
    "processes that draw nothing": ("nothing", SPLIT | PROCESSES | GROUPED, None),
    "masks": (None, SPLIT, mask),
    "seeded masks": (None, SPLIT, partial(mask, seed=3)),
    "evaluated": ("torch", {"eval_steps": 1}, None),
    "resumed": ("torch", {"save_strategy": "steps", "save_steps": 5}, None),
    "not only tensors": ("torch", {}, lambda: collate_with_flag),
    "unsliceable": ("torch", SPLIT, lambda: collate_with_flag),
}


def run_case(rank, folder, name, ours):
    source, script, make_collator = CASES[name]
    take_warnings = record_fallback_warnings("other random numbers", with_notices=True)
    model = partial(runs.model, n_layer=0) if source else partial(build, "BertForMaskedLM")
    data = Augmented(source) if source else make_texts()[:24]
    trainer = make_trainer(folder, model, lambda: data, script, ours)
    if make_collator:
        trainer.data_collator = make_collator()
    if "eval_steps" in script:
        trainer.args.eval_strategy, trainer.eval_dataset = "steps", data
    checkpoint = None
    if "save_steps" in script:
        trainer.train()
        trainer, checkpoint = make_trainer(folder, model, lambda: data, {}, ours), f"{folder}/checkpoint-5"
    return train(trainer, checkpoint) | {"loads": getattr(data, "loads", 0), "warnings": take_warnings()}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    folder = str(tmp_path_factory.mktemp("alone"))
    alone = processes.run_cases(1, run_case, {name: (folder, name, None) for name in CASES})
    folder = str(tmp_path_factory.mktemp("shared"))
    shared = processes.run_cases(2, run_case, {name: (folder, name, {"balance": "equal"}) for name in CASES})
    return {name: alone[name] + shared[name] for name in CASES}


@pytest.mark.parametrize("name", [name for name in CASES if name != "unsliceable"])
def test_workers_draw_what_one_process_does(results, name):
    alone, *workers = results[name]
    for worker in workers:
        assert_same_run(worker, alone)
        assert not worker["warnings"]


def test_loading_that_draws_nothing_is_shared_after_the_first_step(results):
    # Of two epochs' six full steps, five are halved. The first is loaded one micro-batch ahead.
    alone, first, _ = results["nothing"]
    assert alone["loads"] - first["loads"] == 5 * 4 - 2


def test_different_draws_get_a_warning(results):
    alone, first, second = results["unsliceable"]
    assert len(first["warnings"]) == 1 and torch.equal(first["weights"], second["weights"])
    torch.testing.assert_close(first["logs"][:, :3], alone["logs"][:, :3])

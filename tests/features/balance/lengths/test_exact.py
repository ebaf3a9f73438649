"""Steps that are shared by tokens or regrouped end at the weights and logs of the script alone."""

import os
from functools import partial

import pytest
import torch
import transformers
from datasets import Dataset

from hf_decentral.features.balance import token_sharing
from tests import processes
from tests.features.balance.fallbacks import record_fallback_warnings
from tests.features.balance.faults import Faults
from tests.features.balance.heads import TYPICAL_HEADS
from tests.features.balance.lengths import scripts
from tests.features.balance.lengths.scripts import (
    CLASSES,
    SHARED,
    TAGS,
    Script,
    assert_same_run,
    build,
    count_tokens,
    label_texts,
    pad_classes,
    pad_labels,
    pad_texts,
    train,
)
from tests.features.balance.tiny_models import build_with_peft
from tests.features.elastic import hosts

pytestmark = pytest.mark.processes
LORA, GPT2 = partial(build, "LlamaForCausalLM", lora=True), partial(build, "GPT2LMHeadModel")


def add_positions():
    pad = pad_texts()
    return lambda samples: {**(batch := pad(samples)), "position_ids": batch["attention_mask"].cumsum(1)}


def read_padding(trainer):
    trainer.model.model.norm.register_forward_hook(lambda _, inputs, x: x - x.mean(1, keepdim=True))


def declare_harmless_hook(trainer):
    trainer.model.model.norm.register_forward_hook(lambda _, inputs, x: 2 * x)
    trainer.ignores_padding = True


def use_custom_loss(trainer):
    trainer.compute_loss_func = lambda outputs, labels, num_items_in_batch: outputs.logits.var()


def call_sft_loss_twice(trainer):
    class Custom(type(trainer)):
        def compute_loss(self, model, inputs, **kwargs):
            short = {name: x[:, :3] for name, x in inputs.items()}
            return super().compute_loss(model, inputs, **kwargs) * super().compute_loss(
                model, short, **kwargs
            )

    trainer.__class__ = Custom


def read_padding_later(trainer):
    class AddsHook(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **kwargs):
            if state.global_step == 2:
                read_padding(trainer)

    trainer.add_callback(AddsHook)


def add_encoder_layer(trainer):
    mixes_positions = torch.nn.TransformerEncoderLayer(16, 2, 16, dropout=0.0, batch_first=True)
    trainer.model.score = torch.nn.Sequential(mixes_positions, trainer.model.score)


def attend_without_mask(trainer):
    transformers.AttentionInterface.register("unmasked", transformers.AttentionInterface()["sdpa"])
    trainer.model.config._attn_implementation = "unmasked"


def watch_gradient(trainer):
    trainer.model.lm_head.weight.register_hook(lambda gradient: 2 * gradient)


class Scripted(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.ModuleList([torch.nn.Linear(16, 16)])

    def forward(self, x):
        return self.layers[0](x)


def add_scripted_layer(trainer):
    trainer.model.model.norm = torch.jit._script.script(Scripted())  # torch 2.16 has no public name for it
    trainer.optimizer = torch.optim.SGD(trainer.model.parameters(), lr=0.2)


def compile_layer(trainer):
    trainer.model.model.norm.compile(backend="eager", dynamic=True)


def classify(name="Bert", data=CLASSES, **config):
    return Script(partial(build, f"{name}ForSequenceClassification", **config), data, pad_classes)


DYNAMIC_ROPE = {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 1e4}
MIXED = {
    "causal": Script(),
    "SFT": Script(LORA, kind="SFT", arguments={"gradient_checkpointing": True, "logging_steps": 2}),
    "SFT with samples without labels": Script(
        data=partial(label_texts, lambda k, ids: ids if k % 4 else [ids[0], *[-100] * len(ids[1:])]),
        kind="SFT",
    ),
    "multiples of 8": Script(collator=partial(pad_texts, pad_to_multiple_of=8)),
    "a fixed length": Script(data=TAGS, collator=partial(pad_labels, padding="max_length", max_length=200)),
    "loader processes": Script(arguments={"dataloader_num_workers": 1}),
    "a stream": Script(data=lambda: Dataset.from_list(scripts.make_texts(40)).to_iterable_dataset()),
    "a declared hook": Script(change=declare_harmless_hook),
    "a hook from step 3 on": Script(change=read_padding_later),
    "classes": classify(),
    "regression": classify(data=partial(label_texts, lambda k, ids: k / 9 - 1), num_labels=1),
    "a decoder's classes": classify("Llama"),
}
# These may only be split, which one worker does not do.
SPLIT = {
    "tags": Script(partial(build, "BertForTokenClassification"), TAGS, pad_labels),
    "DPO": Script(LORA, scripts.make_pairs, kind="DPO"),
    "rewards": Script(classify("Llama", num_labels=1).model, scripts.make_pairs, kind="Reward"),
    "a soft prompt": Script(partial(build_with_peft, "LlamaForCausalLM", "PROMPT_TUNING", "CAUSAL_LM")),
    "no accumulation": Script(arguments={"per_device_train_batch_size": 7, "gradient_accumulation_steps": 1}),
}
PADDED = {
    "left padding": Script(GPT2, collator=partial(pad_texts, "left")),
    "labels on padding": Script(data=TAGS, collator=partial(pad_labels, label_pad_token_id=0)),
    "an extra column": Script(GPT2, collator=add_positions),
    "no padding": Script(collator=transformers.DataCollatorWithFlattening),
    "a hook": Script(change=read_padding),
    "a custom SFT loss": Script(kind="SFT", change=call_sft_loss_twice),
    "a gradient hook": Script(change=watch_gradient),
    "a layer of torch": classify("Llama")._replace(change=add_encoder_layer),
    "a custom attention": classify()._replace(change=attend_without_mask),
    "TorchScript": Script(change=add_scripted_layer),
    "a custom loss": Script(change=use_custom_loss),
    "another pad token": classify("Llama")._replace(collator=partial(pad_classes, "w5")),
    "a compiled layer": Script(change=compile_layer),
    "NEFTune": Script(arguments={"neftune_noise_alpha": 1e-9}),
    "dynamic RoPE": Script(partial(build, "LlamaForCausalLM", rope_parameters=DYNAMIC_ROPE)),
    "translation": Script(partial(build, "T5ForConditionalGeneration"), TAGS, pad_labels),
}
CASES = MIXED | SPLIT | PADDED
CASES["unlabelled samples"] = classify(data=partial(label_texts, lambda k, ids: -100 if k == 4 else k % 2))


def run_case(rank, folder, name, settings):
    take_warnings = record_fallback_warnings("balance:", with_notices=True)
    if settings and name in PADDED:  # fixed speeds would share these by samples
        settings = settings | {"balance": "speed"}
    return train(CASES[name].make_trainer(folder, settings)) | {"warnings": take_warnings()}


def run_cases(workers, folder, settings, names=CASES):
    return processes.run_cases(workers, run_case, {name: (str(folder), name, settings) for name in names})


IN_CI = (
    *("causal", "SFT", "multiples of 8", "a stream", "a hook from step 3 on", "classes"),
    *("DPO", "left padding", "a layer of torch", "a custom loss"),
)


def compare_with_the_script(names, tmp_path, subtests):
    """Check the steps of one and of two workers, and return the script's own runs."""
    alone, by_workers = run_cases(1, tmp_path, None, names), []
    for workers, balance in (1, "speed"), (2, "5,4"):
        by_workers.append(found := run_cases(workers, tmp_path, SHARED | {"balance": balance}, names))
        for name, (expected,) in alone.items():
            with subtests.test(name, workers=workers):
                for run in found[name]:
                    assert_same_run(run, expected)
                share = count_tokens(*found[name]) / count_tokens(expected)
                assert share == 1 if name in PADDED or (name in SPLIT and workers == 1) else share < 1
    return alone, by_workers


@pytest.mark.exhaustive
def test_further_scripts_keep_their_steps(tmp_path, subtests):
    compare_with_the_script([name for name in CASES if name not in IN_CI], tmp_path, subtests)


@pytest.mark.exhaustive
def test_one_and_two_workers_take_the_scripts_steps(tmp_path, subtests):
    alone, by_workers = compare_with_the_script(IN_CI, tmp_path, subtests)
    for found in by_workers:
        assert {length % 8 for _, length in found["multiples of 8"][0]["shapes"]} == {0}
        assert "TransformerEncoderLayer may read it" in found["a layer of torch"][0]["warnings"][0]
        assert not found["SFT"][0]["warnings"]
    names = "SFT", "classes", "DPO", "a custom loss"
    for name, results in run_cases(3, tmp_path, SHARED, names).items():
        assert_same_run(results[0], alone[name][0])
    for workers in 1, 2:
        equal = run_cases(workers, tmp_path, SHARED | {"balance": "equal"}, ["causal"])["causal"]
        assert count_tokens(*equal) == count_tokens(*alone["causal"])


@pytest.mark.exhaustive
def test_each_kind_of_head_ignores_its_padding(tmp_path):
    processes.run(1, scripts.check_heads_ignore_padding, str(tmp_path), TYPICAL_HEADS, timeout=280)


def compare_with_ddp(rank, folder):
    for more in {}, {"average_tokens_across_devices": False}:
        arguments = more | {"gradient_accumulation_steps": 2}
        script = Script(data=partial(scripts.make_texts, 32), kind="SFT", arguments=arguments)
        expected, found = (train(script.make_trainer(folder, s)) for s in (None, {"balance": "3,2"}))
        assert_same_run(found, expected)
        assert found["shapes"] != expected["shapes"]


def test_without_same_batch_the_steps_are_ddps(tmp_path):
    processes.run(2, compare_with_ddp, str(tmp_path))


def resume(rank, folder):
    def build_with_dropout():
        model = GPT2()
        model.transformer.drop.p = 0.1
        return model

    script = Script(build_with_dropout, arguments={"save_strategy": "steps", "save_steps": 1})
    settings = SHARED | {"balance": "3,2" if os.environ["WORLD_SIZE"] == "2" else "speed"}
    whole = train(script.make_trainer(f"{folder}/whole", settings))
    resumed = train(script.make_trainer(f"{folder}/resumed", settings), f"{folder}/whole/checkpoint-3")
    assert torch.equal(resumed["change"], whole["change"])


@pytest.mark.parametrize("workers", [1, 2])
def test_one_worker_and_fixed_speeds_resume_bit_for_bit(tmp_path, workers):
    processes.run(workers, resume, str(tmp_path))


TEN_STEPS = Script(arguments={"max_steps": 10})


def train_ten_steps(rank, folder):
    return train(TEN_STEPS.make_trainer(folder))


def train_with_faults(rank, store, folder):
    token_sharing._TOLERATED_LOSS = float("inf")  # on a busy machine, loading may outlast these tiny passes
    if rank == 3:
        store.wait(["may return"])
        os.environ["DECENTRAL_SLOT"] = "1"
    faults = Faults(rank, store)
    faults.trainer = TEN_STEPS.make_trainer(folder, SHARED)
    faults.trainer.add_callback(faults)
    faults.trainer.ignores_padding = True  # a hook kills the machine
    run = train(faults.trainer)
    store.set(f"{rank} has ended", "")
    store.wait([f"{host} has ended" for host in (0, 2, 3)])
    return run | {"shares_tokens": faults.trainer.plugin.handler.state.shares.by_tokens}


@pytest.mark.exhaustive
@pytest.mark.python313
def test_a_failed_and_a_returning_machine_change_nothing(tmp_path):
    (expected,) = processes.run(1, train_ten_steps, str(tmp_path))
    first, killed, _, returned = hosts.run(4, train_with_faults, str(tmp_path))
    assert killed is None and returned["shapes"]
    for run in first, returned:
        assert run["shares_tokens"]
        torch.testing.assert_close(run["change"], expected["change"], rtol=0, atol=1e-5)

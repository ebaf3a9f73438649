"""A Trainer under DDP whose nodes are one worker each. The cases of one size share a launch."""

import logging
import os
import shutil
from copy import deepcopy
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from transformers import TrainerCallback

from hf_decentral.errors import CheckpointError, SettingsError
from hf_decentral.features.auto.first_steps import TRIAL_STEPS
from hf_decentral.features.export.export import export_checkpoint
from hf_decentral.features.nodes.peer_memory import PeerMemory
from hf_decentral.job.checkpoint.commit import write_manifest
from hf_decentral.job.checkpoint.folder import MANIFEST, read_manifest
from hf_decentral.job.checkpoint.preemption import Preempted
from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.fixtures.write_runs import run_script
from tests.processes import run_cases
from tests.streamed import FAST, forbid_exact_means, launched, record_warnings, skip_warm_up
from tests.trainer import runs
from tests.trainer.runs import Rows, shallow_model, weights
from tests.trainer.signals import Signal

pytestmark = [pytest.mark.processes, pytest.mark.exhaustive]

PLAIN = {"topology": "complete", "gossip_between": "nodes"}
STREAM = {"averaging": "stream(3, 2)"}
SAVES = {"eval_strategy": "steps", "eval_steps": 3, "save_strategy": "steps", "save_steps": 3}
NODE_BATCH = 6
COMPARED = {
    "accumadam": {},
    "whole moments": {"optim": "adafactor"},
    "balanced": {
        "optim": "adamw_torch_fused",
        "same_batch": True,
        "per_device_train_batch_size": 12,
        "gradient_accumulation_steps": 1,
    },
}


def make(folder, model=None, callbacks=(), **changed):
    half = dist.get_world_size() // 2
    options = {
        "optim": "accumadam",
        "hosts": f"{half},{half}",
        "per_device_train_batch_size": NODE_BATCH // half,
    }
    args = DecentralizedTrainingArguments(**runs.settings(folder, **options | changed))
    data = {"train_dataset": Rows(48), "eval_dataset": Rows(4)}
    return DecentralizedTrainer(model or shallow_model(), args, callbacks=list(callbacks), **data)


def train(trainer, checkpoint=None):
    """Train, and return the weights with which all processes have ended."""
    with patch.object(PeerMemory, "read", side_effect=AssertionError("only a script may end the slicing")):
        trainer.train(checkpoint)
    first, *others = trainer.plugin.gather(weights(trainer.model).float())
    assert all(torch.equal(first, other) for other in others) and first.isfinite().all()
    return first


def count_worker_bytes(checkpoint):
    return sum(path.stat().st_size for path in Path(checkpoint).glob("decentral_worker_*"))


def train_for_comparison(folder):
    options = {
        "gradient_accumulation_steps": 2,
        "max_grad_norm": 0.5,
        "weight_decay": 0.1,
        "adam_epsilon": 1e-4,
    }
    return {name: train(make(folder, **PLAIN | options | changed)) for name, changed in COMPARED.items()}


def measure_state(folder):
    """Return the elements of all shared models and moments, and the bytes of the workers' files."""

    class Count(TrainerCallback):
        def on_step_end(self, args, state, control, optimizer, **kwargs):
            self.shared = sum(z.numel() for z in trainer.plugin.handles[0].exchange.model.values)
            sliced = getattr(trainer.plugin.handles[0].slices, "moments", None)
            held = sliced.get_local() if sliced else optimizer.state
            self.moments = sum(entry["exp_avg"].numel() for entry in held.values())

    model = runs.model(n_layer=0, n_embd=1024)
    train(trainer := make(folder, model, [count := Count()], **STREAM | SAVES))
    shared, moments = zip(*trainer.plugin.gather((count.shared, count.moments)), strict=True)
    return sum(shared), sum(moments), count_worker_bytes(f"{folder}/checkpoint-3")


def check_resumes(folder, on_equal_nodes=STREAM, on_unequal_nodes=PLAIN):
    unequal = {"hosts": {4: "1,3", 6: "4,2"}[dist.get_world_size()]}
    for number, method in enumerate((on_equal_nodes, on_unequal_nodes | unequal)):
        final = train(trainer := make(f"{folder}/{number}", shallow_model(0.1), **method | SAVES))
        assert trainer.plugin.handles[0].workers == 2
        again = make(f"{folder}/again", shallow_model(0.1), **method)
        assert torch.equal(train(again, f"{folder}/{number}/checkpoint-3"), final), method


def check_further_resumes(folder):
    check_resumes(folder, PLAIN, STREAM)


@skip_warm_up
def check_three_nodes(folder):
    options = STREAM | {"hosts": {4: "1,2,1", 6: "2,2,2"}[dist.get_world_size()]}
    with forbid_exact_means():
        final = train(trainer := make(f"{folder}/whole", shallow_model(0.1), **options | SAVES))
    assert trainer.plugin.handles[0].exchange.machines.owners == 3
    again = make(f"{folder}/again", shallow_model(0.1), **options)
    assert torch.equal(train(again, f"{folder}/whole/checkpoint-3"), final)

    # Nothing is applied in three steps, so an export must add the gain to the workers' mean.
    options |= {"averaging": "stream(8, 8)", "learning_rate": 1e-5, "save_strategy": "steps", "save_steps": 3}
    train(make(f"{folder}/early", **options))
    with patch("hf_decentral.sync.gossip.stream.outer_step.OUTER_LR", 1.0):
        train(make(f"{folder}/whole_steps", **options))
    if dist.get_rank() == 0:
        moves = []
        for name in ("early", "whole_steps"):
            export_checkpoint(Path(folder, name, "checkpoint-3"), exported := Path(folder, name, "exported"))
            moves.append(weights(runs.GPT2LMHeadModel.from_pretrained(exported)) - weights(shallow_model()))
        assert torch.dist(*moves) < 0.05 * moves[1].norm()


def check_an_edit_before_auto_streams_on_three_nodes(folder):
    class Edit(TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            if state.global_step == 2:
                model.transformer.ln_f.bias.data.fill_(5.0)
            elif state.global_step > 2:
                assert float(model.transformer.ln_f.bias.detach().mean()) == pytest.approx(5, abs=0.3)

    with launched(1e4, (1, 2, 1)), skip_warm_up:
        options = {"topology": "auto", "hosts": "1,2,1", "max_steps": TRIAL_STEPS + 2}
        train(trainer := make(folder, callbacks=[Edit()], **options))
    assert trainer.plugin.averaging.startswith("stream(")


def check_stock_files_are_whole(folder):
    train(trainer := make(folder, **PLAIN | SAVES))
    saved = torch.load(f"{folder}/checkpoint-3/optimizer.pt")["state"]
    params = [p for group in trainer.optimizer.param_groups for p in group["params"]]
    assert [entry["exp_avg"].shape for entry in saved.values()] == [p.shape for p in params]
    with trainer.plugin.handles[0].slices.moments.use_full(None):
        sliced = deepcopy(trainer.optimizer.state_dict())  # as a script of 0.5.0 has saved it
    with pytest.raises(CheckpointError, match="another process's slice"):
        trainer.optimizer.load_state_dict(trainer.plugin.gather(sliced)[0])
    full = deepcopy(trainer.optimizer.state_dict())
    assert [entry["exp_avg"].shape for entry in full["state"].values()] == [p.shape for p in params]
    for loaded in (full, sliced, full):
        trainer.optimizer.state.clear()
        trainer.optimizer.load_state_dict(deepcopy(loaded))
        torch.testing.assert_close(trainer.optimizer.state_dict()["state"], full["state"], rtol=0, atol=0)
    train(make(f"{folder}/ddp", optim="adamw_torch", topology="allreduce", **SAVES), f"{folder}/checkpoint-3")
    with record_warnings(logging.INFO) as warnings:
        train(make(f"{folder}/back", **STREAM, max_steps=8), f"{folder}/ddp/checkpoint-6")
    assert dist.get_rank() or any("on 2 workers" in text and "moments are kept" in text for text in warnings)


def check_changes_to_files_that_workers_refer_to(folder):
    final = train(make(folder, **STREAM | SAVES))
    saved, later = Path(folder, "checkpoint-3"), Path(folder, "checkpoint-6")
    states = [torch.load(saved / f"decentral_worker_{rank}.pt", weights_only=True) for rank in range(4)]
    assert states[0]["optimizers"][0]["state"]["decentral_file"] == "optimizer.pt"

    def change(replaced=None, deleted=None, hides_change=False):
        copy = Path(folder, f"{replaced} {deleted} {hides_change}", saved.name)
        if dist.get_rank() == 0:
            shutil.copytree(saved, copy)
            if replaced:
                shutil.copyfile(later / replaced, copy / replaced)
            if deleted:
                (copy / deleted).unlink()
            if hides_change:  # as on a disk that has received the edited file
                (copy / MANIFEST).unlink()
                write_manifest(copy, read_manifest(saved) | {"crc32": {}})
            export_checkpoint(copy, copy.with_name("exported"))
        dist.barrier()
        return str(copy)

    for changed, expected in (
        ({"deleted": "optimizer.pt"}, "resume from the stock files"),
        ({"replaced": "optimizer.pt"}, "resume from the stock files"),
        ({"replaced": "model.safetensors"}, "resume from the stock files"),
        ({"replaced": "optimizer.pt", "hides_change": True}, "resume from the stock files"),
    ):
        with record_warnings() as warnings:
            train(make(f"{folder}/again", **STREAM), change(**changed))
        assert dist.get_rank() or any(expected in text for text in warnings), changed

    # The first node now has an empty disk, and gets all that its files refer to.
    os.makedirs(empty := f"{folder}/empty disk", exist_ok=True)
    os.chdir(empty if dist.get_rank() < 2 else folder)
    assert torch.equal(train(make("again", **STREAM), saved.name), final)


def check_signal_and_export(folder):
    for name, method in (("plain", PLAIN | {"hosts": "3,1"}), ("stream", STREAM)):
        final = train(trainer := make(f"{folder}/whole", callbacks=[seen := runs.Replicas()], **method))
        with pytest.raises(Preempted):
            make(f"{folder}/{name}", callbacks=[Signal(3)], **method).train()
        replicas = trainer.plugin.gather(seen.seen[2])
        if dist.get_rank() == 0:
            export_checkpoint(Path(folder, name, "checkpoint-3"), Path(folder, f"{name} model"))
            exported = type(trainer.model).from_pretrained(f"{folder}/{name} model")
            torch.testing.assert_close(weights(exported), (replicas[0] + replicas[3]) / 2)
        assert torch.equal(train(make(f"{folder}/{name}", **method), True), final)


@forbid_exact_means()
def check_best_model_and_second_train_on_separate_disks(folder):
    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
    os.makedirs(home := f"{folder}/node{dist.get_rank() // 2}", exist_ok=True)
    os.chdir(home)
    disk = "out"
    first = train(trainer := make(disk, **STREAM | SAVES | best))
    saved = load_file(f"{disk}/checkpoint-3/model.safetensors")
    assert all(torch.equal(saved[name], p) for name, p in trainer.model.named_parameters())
    trainer.args.load_best_model_at_end = False
    trainer.lr_scheduler = trainer.optimizer = None
    second = train(trainer)
    assert not torch.equal(second, first)
    assert torch.equal(train(make(disk, **STREAM), f"{disk}/checkpoint-3"), second)


def check_adapter_in_bf16(folder):
    def build():
        return get_peft_model(runs.model().bfloat16(), LoraConfig(r=2, fan_in_fan_out=True))

    final = train(make(folder, build(), **STREAM | SAVES))
    assert not torch.equal(final, weights(build()).float())
    assert torch.equal(train(make(folder, build(), **STREAM), f"{folder}/checkpoint-3"), final)


def check_auto(folder, cases=((2e4, (1, 3), "stream"), (FAST, (3, 1), "plain"))):
    options = {"max_steps": TRIAL_STEPS + 4, "save_strategy": "steps", "save_steps": TRIAL_STEPS + 2}
    for link, sizes, averaging in cases:
        options["hosts"] = ",".join(map(str, sizes))
        with launched(link, sizes):
            final = train(trainer := make(folder, **options))
            assert trainer.plugin.averaging.startswith(averaging) and trainer.plugin.handles[0].workers == 2
            assert torch.equal(
                train(make(folder, **options), f"{folder}/checkpoint-{TRIAL_STEPS + 2}"), final
            )


def check_auto_on_equal_nodes(folder):
    check_auto(folder, [(2e4, (2, 2), "stream")])


def check_setting(folder):
    for options, workers in (
        ({"topology": "aer"}, 4),
        ({"topology": "auto", "hosts": "1"}, 4),
        (STREAM | {"gossip_between": "gpus"}, 4),
        ({"topology": "auto", "hosts": "1", "gossip_between": "nodes"}, 1),
    ):
        train(trainer := make(folder, max_steps=2, **options))
        assert trainer.plugin.handles[0].workers == workers, options
    with pytest.raises(SettingsError, match="switch to All-Reduce was given with gossip_between=nodes"):
        make(folder, topology="then(aer, 5, allreduce)", gossip_between="nodes")


def check_other_nodes(folder):
    train(make(folder, **STREAM | SAVES))
    for changed in ({"gossip_between": "gpus"}, {"hosts": "3,1"}):
        resumed = make(f"{folder}/again", **STREAM | changed)
        train(resumed, f"{folder}/checkpoint-3")
        # New moments would count 3 steps. A conversion adds one, to complete the saved window.
        assert all(entry["step"] in (6, 7) for entry in resumed.optimizer.state.values())


@forbid_exact_means()
def check_released_stream(folder):
    """Migrate a stream of 0.4.0, which has an optimizer and a whole shared model on each process."""
    if dist.get_rank() == 0:
        shutil.unpack_archive(Path(__file__).parents[2] / "fixtures/released_0.4.0/stream_2x2.zip", folder)
    dist.barrier()
    with record_warnings() as warnings:
        taken, final = run_script(dist.get_rank(), "stream_2x2", folder, True)
    assert taken == [[8, 9, 10]]
    assert dist.get_rank() or any("their mean weights and moments" in text for text in warnings)
    saved = torch.load(f"{folder}/out/checkpoint-7/decentral_worker_0.pt")["models"][0]
    start, expected = torch.cat([x.flatten() for x in saved.values()]), torch.load(f"{folder}/expected.pt")
    assert torch.dist(final, expected) < torch.dist(start, expected) / 2


def call(rank, function, folder):
    return function(folder)


def launch(processes, folder, functions):
    return run_cases(processes, call, {f.__name__: (f, str(folder / f.__name__)) for f in functions})


@pytest.mark.parametrize("processes", [4, 6])
def test_nodes_of_two_and_three_train_and_store_what_two_single_workers_do(tmp_path, processes):
    single = launch(2, tmp_path / "2", [train_for_comparison, measure_state])
    cases = [train_for_comparison, measure_state, check_resumes, check_three_nodes]
    nodes = launch(processes, tmp_path / str(processes), cases)
    expected, found = (each["train_for_comparison"][0] for each in (single, nodes))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)
    *elements, stored_bytes = nodes["measure_state"][0]
    *expected_elements, expected_bytes = single["measure_state"][0]
    assert elements == expected_elements
    # Each further process writes a file, with about 7 kB of random state and headers.
    assert stored_bytes == pytest.approx(expected_bytes, abs=8_000 * (processes - 2))


def test_checkpoints_auto_and_the_setting_on_four_processes(tmp_path):
    checks = [
        check_released_stream,  # first, since it resumes the first train() of its process
        check_stock_files_are_whole,
        check_changes_to_files_that_workers_refer_to,
        check_signal_and_export,
        check_best_model_and_second_train_on_separate_disks,
        check_auto,
        check_an_edit_before_auto_streams_on_three_nodes,
        check_setting,
        check_other_nodes,
    ]
    assert len(launch(4, tmp_path, checks)) == len(checks)


@pytest.mark.parametrize(
    ("processes", "check"),
    [
        (4, check_further_resumes),
        (6, check_further_resumes),
        (4, check_auto_on_equal_nodes),
        (4, check_adapter_in_bf16),
    ],
)
def test_further_methods_and_nodes_resume(tmp_path, processes, check):
    assert len(launch(processes, tmp_path, [check])) == 1

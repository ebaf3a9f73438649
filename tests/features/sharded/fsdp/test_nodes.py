"""An FSDP job needs no mesh: each node becomes one worker. compare_jobs.py has more combinations."""

import logging
import os
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator, ParallelismConfig
from torch.distributed.fsdp import FullStateDictConfig, StateDictType
from torch.distributed.fsdp import FullyShardedDataParallel as Fsdp1

from hf_decentral import DecentralizedPlugin
from hf_decentral.errors import CheckpointError, LaunchError
from hf_decentral.sync.replicas.parameters import is_dtensor
from tests.features.sharded.fsdp import jobs
from tests.processes import run_cases
from tests.streamed import record_warnings
from tests.trainer import runs
from tests.trainer.sharded_runs import weights
from tests.versions import needs_fsdp_on_cpus

pytestmark = [pytest.mark.processes, needs_fsdp_on_cpus, pytest.mark.exhaustive]
ORDERS = ("together", "model first", "optimizer built early", "optimizer unprepared")


def train_loop(order="together"):
    accelerator = Accelerator(cpu=True)
    plugin, model = DecentralizedPlugin("ring").attach(accelerator), jobs.build_model()
    if order == "model first":
        model = accelerator.prepare(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if order == "together":
        model, optimizer = accelerator.prepare(model, optimizer)
    elif order != "model first":
        model = accelerator.prepare_model(model)
    if order in ORDERS[1:3]:
        optimizer = accelerator.prepare(optimizer)
    jobs.take_steps(accelerator, model, optimizer)
    return plugin, model, optimizer


def read_loop_mean(version, order):
    with jobs.launch(version):
        plugin, model, _ = train_loop(order)
        with plugin.averaged(model):
            return weights(model)


def save_by_hand(folder):
    with jobs.launch(1):
        _, model, optimizer = train_loop()
        own, saved = weights(model), {}
        with Fsdp1.state_dict_type(model, StateDictType.FULL_STATE_DICT, FullStateDictConfig(True, True)):
            state = model.state_dict()
        assert bool(state) == (dist.get_rank() == 0)
        if state:
            saved["state_dict_type"] = jobs.flatten(state)
        saved["state_dict"] = jobs.flatten(model.state_dict())
        with Fsdp1.summon_full_params(model):
            model.generate(runs.Rows(1).ids, max_new_tokens=2, min_new_tokens=2)
            saved["summon"] = runs.weights(model)
            if dist.get_rank() == 0:
                torch.save(model.state_dict(), f"{folder}/summoned.pt")
                saved["summon on one rank"] = jobs.flatten(torch.load(f"{folder}/summoned.pt"))
        assert torch.equal(weights(model), own) and not torch.equal(own, saved["summon"])
        for writeback in (False, True):
            with Fsdp1.summon_full_params(model, writeback=writeback), torch.no_grad():
                model.model.norm.weight.data.zero_()
                assert not model(runs.Rows(1).ids).logits.any()
            assert bool(model.model.norm.weight.full_tensor().any()) != writeback
        model.load_state_dict(jobs.build_model().state_dict())
        assert torch.equal(weights(model), weights(jobs.build_model()))
        with pytest.raises(CheckpointError, match="full_optim_state_dict"):
            Fsdp1.full_optim_state_dict(model, optimizer)
        return saved


def accumulate(how):
    """Return whether a pass in ``no_sync`` leaves shards, the bytes that it sends, and the gradient."""
    with jobs.launch():
        accelerator, model = Accelerator(cpu=True), jobs.build_model()
        plugin = DecentralizedPlugin(**how).attach(accelerator)
        model, _ = accelerator.prepare(model, torch.optim.SGD(model.parameters()))
        (first, last), before = runs.Rows(4).ids.chunk(2), plugin.sent_bytes
        with accelerator.no_sync(model):
            accelerator.backward(model(first, labels=first).loss)
        found = all(is_dtensor(p.grad) for p in model.parameters()), plugin.sent_bytes - before
        accelerator.backward(model(last, labels=last).loss)
        return *found, torch.cat([p.grad.full_tensor().flatten() for p in model.parameters()])


def use_parameters_in_turn_on_a_declared_mesh():
    """Return the gradients of two passes, in each of which a node's processes use different parameters."""

    class Experts(torch.nn.ParameterList):
        __call__ = torch.nn.Module.__call__

        def forward(self, expert):
            return (1 + expert) * self[expert].sum()

    with jobs.launch(FSDP_AUTO_WRAP_POLICY="NO_WRAP"):
        mesh = ParallelismConfig(dp_replicate_size=2, dp_shard_size=2)
        accelerator, model = (
            Accelerator(cpu=True, parallelism_config=mesh),
            Experts([torch.ones(4), torch.ones(4)]),
        )
        DecentralizedPlugin("ring").attach(accelerator)
        model, _ = accelerator.prepare(model, torch.optim.SGD(model.parameters()))
        with accelerator.no_sync(model):
            accelerator.backward(model(dist.get_rank() % 2))
        accelerator.backward(model(1 - dist.get_rank() % 2))
        return [p.grad.full_tensor().tolist() for p in model.parameters()]


def collect_refusals(folder):
    messages = {}
    for name, variables in {"one node": {"GROUP_WORLD_SIZE": 1}, "one GPU": {"GROUP_WORLD_SIZE": 4}}.items():
        with jobs.launch(**variables), pytest.raises(LaunchError) as caught:
            jobs.make_arguments(folder)
        messages[name] = str(caught.value)
    with jobs.launch(GROUP_RANK=dist.get_rank() // 3), pytest.raises(LaunchError) as caught:
        DecentralizedPlugin("ring").attach(Accelerator(cpu=True))
    messages["loop"] = str(caught.value)
    with jobs.launch():
        accelerator = DecentralizedPlugin("ring").attach(Accelerator(cpu=True)).accelerator
        model = torch.nn.Linear(10**7, 10**7, bias=False, device="meta")
        with pytest.raises(LaunchError) as caught:
            accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
    messages["memory"] = str(caught.value)
    with jobs.launch(), pytest.raises(CheckpointError) as caught:
        jobs.make_trainer(folder).train(f"{folder}/zero/checkpoint-2")
    return messages | {"ZeRO": str(caught.value)}


def collect_warnings_on_separate_disks(folder, files):
    os.makedirs(disk := f"{folder}/node{dist.get_rank() // 2}", exist_ok=True)
    os.chdir(disk)
    with jobs.launch(files=files), record_warnings(logging.INFO) as warnings:
        jobs.make_trainer(files, max_steps=1, save_strategy="steps").train()
    return " ".join(warnings)


def write_zero_checkpoint(folder: Path):
    jobs.build_model().save_pretrained(folder)
    (folder / "global_step2").mkdir()
    torch.save({}, folder / "global_step2/zero_pp_rank_0_mp_rank_00_optim_states.pt")
    (folder / "trainer_state.json").write_text('{"global_step": 2}')


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    trainer = jobs.train_and_resume, str(tmp_path_factory.mktemp("whole")), 0, {}
    return run_cases(2, jobs.call, {"trainer": trainer, "loop": (read_loop_mean, 0, "together")})


@pytest.fixture(scope="module")
def sharded(tmp_path_factory):
    folder = tmp_path_factory.mktemp("nodes")
    write_zero_checkpoint(folder / "zero/checkpoint-2")
    cases = {version: (jobs.train_and_resume, f"{folder}/{version}", version, {}) for version in (1, 2)}
    cases |= {order: (read_loop_mean, 1, order) for order in ORDERS}
    cases |= {"gossip": (accumulate, {"topology": "ring"}), "int4": (accumulate, jobs.INT4)}
    cases |= {"by hand": (save_by_hand, str(folder)), "refusals": (collect_refusals, str(folder))}
    cases["declared mesh"] = (use_parameters_in_turn_on_a_declared_mesh,)
    cases |= {kind: (collect_warnings_on_separate_disks, str(folder), kind) for kind in ("FULL", "SHARDED")}
    return run_cases(4, jobs.call, cases)


@pytest.mark.parametrize("version", [1, 2])
def test_a_node_trains_as_one_worker_and_resumes_bit_for_bit(sharded, whole, version):
    for trained, resumed in sharded[version]:
        torch.testing.assert_close(trained, whole["trainer"][0][0], rtol=0, atol=1e-5)
        assert torch.equal(resumed, trained)


@pytest.mark.parametrize("order", ORDERS)
def test_an_fsdp1_loop_prepares_in_any_order(sharded, whole, order):
    for mean in sharded[order]:
        torch.testing.assert_close(mean, whole["loop"][0], rtol=0, atol=1e-5)


def test_an_fsdp1_script_saves_the_whole_mean(sharded):
    assert len(sharded["by hand"][0]) == 4
    for saved in sharded["by hand"]:
        assert not [way for way, values in saved.items() if not torch.equal(values, sharded["together"][0])]


def test_a_final_model_is_promised_only_if_it_is_saved(sharded):
    for files in ("FULL", "SHARDED"):
        assert "do not share" in (text := sharded[files][0])
        assert ("final model is saved" in text) == ("writes no weights" not in text) == (files == "FULL")


def test_on_a_declared_mesh_the_passes_of_a_step_may_use_different_parameters(sharded):
    assert sharded["declared mesh"] == [[[1.0] * 4, [2.0] * 4]] * 4


def test_accumulation_keeps_shards_and_stays_inside_the_node(sharded):
    model, rows = jobs.build_model(), runs.Rows(4).ids
    (2 * model(rows, labels=rows).loss).backward()
    exact = torch.cat([p.grad.flatten() for p in model.parameters()])
    for name, least, most in (("gossip", 0, 1e-5), ("int4", 0.01, 0.2)):
        for is_sharded, sent, gradient in sharded[name]:
            assert is_sharded and not sent
            assert least <= (gradient - exact).norm() / exact.norm() < most


@pytest.mark.parametrize(
    ("case", "given", "advice"),
    [
        ("one node", "4 processes of a single node", "DECENTRAL_HOSTS=2"),
        ("one GPU", "1, 1, 1, 1 processes", "distributed_type: MULTI_GPU"),
        ("loop", "3, 1 processes", "distributed_type: MULTI_GPU"),
        ("memory", "400000.0 GB", "larger nodes"),
        ("ZeRO", "saved by DeepSpeed", "from_pretrained("),
    ],
)
def test_every_process_refuses(sharded, case, given, advice):
    for messages in sharded["refusals"]:
        assert given in messages[case] and advice in messages[case]

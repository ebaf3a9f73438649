"""FSDP jobs with each method, trainer and kind of checkpoint. ``make clients`` runs this file."""

import os
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator
from safetensors.torch import load_file
from transformers import TrainerCallback

from hf_decentral.errors import CheckpointError, SettingsError
from hf_decentral.script_patches.flags import DecentralFlagExtractor
from hf_decentral.script_patches.patches import ScriptPatches
from hf_decentral.sync.replicas.parameters import find_fsdp_modules
from tests.features.sharded.fsdp import jobs
from tests.features.trl import trainers as trl_trainers
from tests.processes import run
from tests.streamed import launched, record_warnings
from tests.trainer.sharded_runs import weights

pytestmark = pytest.mark.processes
METHODS = {"gossip": {}, "stream": jobs.STREAM, "int4": jobs.INT4}
BEST = {"load_best_model_at_end": True, "eval_strategy": "steps", "eval_steps": 2, "greater_is_better": True}


def launch(function, *args, processes=4):
    return run(processes, jobs.call, function, *args, timeout=280)


def enter_own_disk(root):
    (disk := Path(root, str(dist.get_rank() // 2))).mkdir(exist_ok=True)
    os.chdir(disk)


def train_versions(folder, versions):
    return [jobs.train_and_resume(f"{folder}/{version}", version, {}) for version in versions]


def test_three_processes_a_node_train_as_one(tmp_path):
    ((whole, _),) = launch(train_versions, tmp_path, [0], processes=2)[0]
    for results in launch(train_versions, tmp_path, [1, 2], processes=6):
        for trained, resumed in results:
            torch.testing.assert_close(trained, whole, rtol=0, atol=1e-5)
            assert torch.equal(trained, resumed)


def resume_each_method(root, version, more, files, has_own_disk):
    enter_own_disk(root) if has_own_disk else os.chdir(root)
    for name, how in (METHODS | {"auto": {"topology": "auto", "max_steps": 5}}).items():
        with launched(2e3, [2, 2]) if name == "auto" else nullcontext():
            trained, resumed = jobs.train_and_resume(name, version, how | more, files)
        assert torch.equal(trained, resumed), name
        assert not torch.equal(trained, weights(jobs.build_model(more.get("lora")))), name


@pytest.mark.parametrize(
    ("version", "more", "files", "has_own_disk"),
    [
        (1, {"bf16": True}, "SHARDED", False),
        (1, {"lora": True}, "FULL", True),
        (2, {"lora": True, "bf16": True}, "FULL", False),
        (2, {}, "SHARDED", True),
    ],
)
def test_each_method_resumes_bit_for_bit(tmp_path, version, more, files, has_own_disk):
    launch(resume_each_method, tmp_path, version, more, files, has_own_disk)


def load_best_models(root, version, lora):
    enter_own_disk(root)
    for name, how in METHODS.items():
        with jobs.launch(version, FSDP_ACTIVATION_CHECKPOINTING=True):
            trainer = jobs.make_trainer(name, lora, save_strategy="steps", **BEST, **how)
            trainer.train()
            assert trainer.state.best_global_step == 2
            assert trainer.evaluate()["eval_loss"] == trainer.state.best_metric, name
    with jobs.launch(version, "SHARDED"), pytest.raises(SettingsError, match="type: FULL_STATE_DICT"):
        jobs.make_trainer("refused", save_strategy="steps", **BEST).train()


@pytest.mark.parametrize(("version", "lora"), [(1, False), (2, True)])
def test_the_best_model_loads_from_separate_disks(tmp_path, version, lora):
    launch(load_best_models, tmp_path, version, lora)


class StateReader(TrainerCallback):
    def on_step_end(self, args, state, control, model, **_):
        self.weights = jobs.flatten(model.state_dict())


def save_from_trainer(folder):
    flags = {"fsdp": "full_shard auto_wrap", "fsdp_config": {"version": 1, "sync_module_states": False}}
    for name, how in METHODS.items():
        with jobs.launch(0, FSDP_VERSION=1), record_warnings() as warnings:
            trainer = jobs.make_trainer(folder, **flags, **how)
            trainer.add_callback(reader := StateReader())
            trainer.evaluate()
            trainer.train()
            assert trainer.plugin.workers == 2
            assert all(map(reader.weights.equal, trainer.plugin.gather(reader.weights)))
            state = trainer.model.state_dict()
            assert torch.equal(jobs.flatten(state), weights(trainer.model))
            if trainer.args.should_save:
                trainer._save(f"{folder}/{name}", state_dict=dict(state))
            trainer.model.save_pretrained(f"{folder}/{name}2", is_main_process=dist.get_rank() == 0)
            dist.barrier()
            for path in (f"{folder}/{name}", f"{folder}/{name}2"):
                saved = load_file(f"{path}/model.safetensors")
                assert len(saved) == len(state) - 1 and all(state[key].equal(saved[key]) for key in saved)
        assert not [text for text in warnings if "one worker's" in text]


def test_a_trainer_with_the_fsdp_flag_saves_by_hand(tmp_path):
    launch(save_from_trainer, tmp_path)


def train_with_trl(folder, name, versions):
    results = []
    for version in versions:
        for topology, averaging in (("ring", "plain"), jobs.STREAM.values(), jobs.INT4.values()):
            size = dist.get_world_size() // 2
            with jobs.launch(
                version, DECENTRAL_TOPOLOGY=topology, FSDP_CPU_RAM_EFFICIENT_LOADING=version == 2
            ):
                how = {
                    "hosts": f"{size},{size}",
                    "averaging": averaging,
                    "per_device_train_batch_size": 2 // size,
                }
                how |= {"sync_ref_model": True, "ref_model_sync_steps": 2} if name == "DPO" else {}
                trainer = trl_trainers.make_trainer(folder, name, "equal", **how)
                trainer.train()
                results.append(weights(trainer.model))
                assert all(map(results[-1].equal, trainer.plugin.gather(results[-1])))
                if version and name == "DPO":
                    assert (
                        len(find_fsdp_modules(trainer.ref_model)) == len(find_fsdp_modules(trainer.model)) > 1
                    )
    return results[::3]  # quantized values depend on the shards


@pytest.mark.parametrize("name", ["SFT", "DPO"])
def test_trl_trains_as_on_unsharded_workers(tmp_path, name):
    (whole,) = launch(train_with_trl, tmp_path, name, [0], processes=2)[0]
    for trained in launch(train_with_trl, tmp_path, name, [1, 2])[0]:
        torch.testing.assert_close(trained, whole, rtol=0, atol=1e-5)


def resume_stock_checkpoints(root, version, lora, has_original_params):
    for files, other in (("FULL", "SHARDED"), ("SHARDED", "FULL")):
        folder = f"{root}/{files}"
        with jobs.launch(version, files, FSDP_USE_ORIG_PARAMS=has_original_params):
            stock = jobs.make_trainer(folder, lora, save_strategy="steps", **jobs.STOCK)
            stock.train()
            assert stock.plugin.axis is None and stock.accelerator.is_fsdp2 == (version == 2)
            expected = stock.plugin.gather(stock.accelerator.get_state_dict(stock.model))[0]
        # With some versions of PEFT, FSDP1 saves an empty adapter.
        shards = Path(folder, "checkpoint-2/pytorch_model_fsdp_0")
        is_empty = shards.is_dir() and not any(path.stat().st_size for path in shards.glob("*.distcp"))
        whole = Path(folder, "checkpoint-2/pytorch_model_fsdp.bin")
        is_empty |= whole.is_file() and not torch.load(whole)
        if is_empty or not has_original_params:
            reason = "no weights" if is_empty else r"(?s)\[11, 0\].*from_pretrained"
            with jobs.launch(version, files), pytest.raises(CheckpointError, match=reason):
                jobs.make_trainer(folder, lora).train(f"{folder}/checkpoint-2")
            continue
        with jobs.launch(version, files):
            # Almost exact gradients, so that lost moments would show.
            ours = jobs.make_trainer(folder, lora, **jobs.STOCK | {"averaging": "int8"})
            ours.train(f"{folder}/checkpoint-2")
            (model := jobs.build_model(lora)).load_state_dict(expected)
            moved = (weights(model) - weights(jobs.build_model(lora))).norm()
            assert (weights(ours.model) - weights(model)).norm() < 0.03 * moved, files
        with jobs.launch(version, files):
            (ours := jobs.make_trainer(folder, lora)).train(f"{folder}/checkpoint-4")
            assert torch.equal(weights(ours.model), weights(model)) and ours.lr_scheduler.last_epoch == 4
            assert {
                bool(state["exp_avg"].full_tensor().any()) for state in ours.optimizer.state.values()
            } == {True}
        with jobs.launch(version, other), pytest.raises(CheckpointError, match=f"type: {files}_STATE_DICT"):
            jobs.make_trainer(folder, lora).train(f"{folder}/checkpoint-2")


@pytest.mark.parametrize(
    ("version", "lora", "has_original_params"),
    [(1, False, True), (1, False, False), (1, True, True), (2, False, True), (2, True, True)],
)
def test_a_stock_checkpoint_resumes_with_its_moments_or_is_refused(
    tmp_path, version, lora, has_original_params
):
    launch(resume_stock_checkpoints, tmp_path, version, lora, has_original_params)


def resume_adapter_with_short_names(folder):
    with jobs.launch():
        (stock := jobs.make_trainer(folder, True, save_strategy="steps", max_steps=2, **jobs.STOCK)).train()
    saved = folder / "checkpoint-2"
    if dist.get_rank() == 0:  # as Accelerate names it for FSDP1
        torch.save(load_file(saved / "adapter_model.safetensors"), saved / "pytorch_model_fsdp.bin")
    dist.barrier()
    with jobs.launch(1):
        (ours := jobs.make_trainer(folder, True, max_steps=2)).train(str(saved))
    assert torch.equal(weights(ours.model), weights(stock.model))


def test_an_adapter_loads_under_the_names_of_fsdp1(tmp_path):
    launch(resume_adapter_with_short_names, tmp_path)


def run_unmodified_loops(folder, version):
    ScriptPatches(DecentralFlagExtractor({}, []))
    for name, how in METHODS.items():
        variables = {f"DECENTRAL_{key.upper()}": value for key, value in ({"topology": "ring"} | how).items()}
        results = []
        for resumes in (False, True):
            with jobs.launch(version, **variables):
                accelerator, model = Accelerator(cpu=True, mixed_precision="bf16"), jobs.build_model()
                if version == 1:
                    accelerator.state.fsdp_plugin.sync_module_states = True  # its variable needs a GPU
                    model = accelerator.prepare(model)
                    optimizer = accelerator.prepare(torch.optim.AdamW(model.parameters()))
                else:
                    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
                if resumes:
                    accelerator.load_state(f"{folder}/{name}")
                else:
                    jobs.take_steps(accelerator, model, optimizer)
                    accelerator.save_state(f"{folder}/{name}")
                jobs.take_steps(accelerator, model, optimizer)
                state = model.state_dict() if version == 1 else accelerator.get_state_dict(model)
                results.append(jobs.flatten(state) if state else torch.zeros(1))
                assert accelerator.parallelism_config.dp_replicate_size == 2
        assert torch.equal(*results), name


@pytest.mark.parametrize("version", [1, 2])
def test_an_unmodified_loop_resumes_bit_for_bit(tmp_path, version):
    launch(run_unmodified_loops, tmp_path, version)

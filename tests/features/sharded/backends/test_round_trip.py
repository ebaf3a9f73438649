"""A stock job's checkpoint resumes on two nodes, and their export resumes where the package is missing."""

import json
import os
import subprocess
import sys
from copy import deepcopy

import pytest
import torch
from transformers import AutoModelForCausalLM, MixtralConfig

from hf_decentral.features.export.export import export_checkpoint
from hf_decentral.features.export.zero_format import ZeroReader, find_tag_folder
from tests.cells import both_parts
from tests.features.export.exports import assert_holds_nothing_of_ours
from tests.features.sharded.backends import stock_job, zero_refusals
from tests.features.sharded.deepspeed import runs
from tests.versions import needs_fsdp_on_cpus

pytestmark = [pytest.mark.processes, pytest.mark.slow, needs_fsdp_on_cpus]
CHECKPOINT = f"checkpoint-{stock_job.SAVED}"
SCHEDULER = {"scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 1e-2, "warmup_num_steps": 4}}}
# DeepSpeed's own Adams would be compiled first.
ADAM = {"lr": "auto", "betas": "auto", "eps": "auto", "weight_decay": "auto", "torch_adam": True}
OPTIMIZER = {"optimizer": {"type": "AdamW", "params": ADAM}}
FP16 = {"fp16": {"enabled": True, "initial_scale_power": 8, "loss_scale_window": 2}}
BF16, WARMUP = {"bf16": True}, {"warmup_steps": 4}
# With --optim accumadam, the nodes drop the section "optimizer", and have other param groups than stock.
WITH_SECTIONS = {
    "ZeRO-2 optimizer": {"zero": runs.make_config(2, None, OPTIMIZER)},
    "ZeRO-1 sections": {"zero": runs.make_config(1, None, OPTIMIZER | SCHEDULER), "arguments": WARMUP},
    "ZeRO-2 optimizer fp16": {
        "zero": runs.make_config(2, None, OPTIMIZER | FP16),
        "arguments": {"fp16": True},
    },
    "ZeRO-2 optimizer offload": {"zero": runs.make_config(2, runs.OFFLOAD, OPTIMIZER), "arguments": BF16},
    "ZeRO-3 sections offload": {
        "zero": runs.make_config(3, runs.OFFLOAD, OPTIMIZER | SCHEDULER),
        "arguments": WARMUP | BF16,
    },
    "ZeRO-3 optimizer LoRA": {"zero": runs.make_config(3, None, OPTIMIZER), "has_lora": True},
    "ZeRO-3 optimizer, one a node": {"zero": runs.make_config(3, None, OPTIMIZER), "nodes": 4},
}
JOBS = {
    "DDP": {},
    "FSDP1": {"fsdp": "1 FULL"},
    "FSDP1 flat": {"fsdp": "1 FULL", "is_flat": True, "arguments": {"weight_decay": 0.0}},
    "FSDP2": {"fsdp": "2 FULL"},
    "FSDP2 shards": {"fsdp": "2 SHARDED"},
    "FSDP2 LoRA": {"fsdp": "2 FULL", "has_lora": True},
    "FSDP2 Mixtral": {"fsdp": "2 FULL", "model": "mixtral"},
    "FSDP2 loop": {"fsdp": "2 SHARDED", "is_loop": True},
    "ZeRO-1 schedule": {"zero": runs.make_config(1, None, SCHEDULER), "arguments": {"warmup_steps": 4}},
    "ZeRO-2": {"zero": runs.make_config(2, {"round_robin_gradients": True})},
    "ZeRO-3": {"zero": runs.make_config(3)},
    "ZeRO-3 bf16": {"zero": runs.make_config(3), "arguments": {"bf16": True}},
    "ZeRO-3 LoRA": {"zero": runs.make_config(3), "has_lora": True},
    "ZeRO-2 loop": {"zero": runs.make_config(2), "is_loop": True},
    **WITH_SECTIONS,
}
# This model is too small to be quantized, so int4 is exact, and any lost state shows in the loss.
METHODS = {
    "exact": {"topology": "allreduce", "averaging": "int4"},
    "gossip": runs.STREAM | {"optim": "accumadam"},
}
GOSSIPING = ["DDP", "FSDP1", "FSDP2 shards", "FSDP2 Mixtral", "ZeRO-3 bf16", *WITH_SECTIONS]
EXACT = [*(name for name in JOBS if name not in WITH_SECTIONS), "ZeRO-2 optimizer"]
PAIRS = [*((name, "exact") for name in EXACT), *((name, "gossip") for name in GOSSIPING)]
IN_CI = [
    *((name, "gossip") for name in ("DDP", "FSDP1", "ZeRO-3 bf16", "ZeRO-2 optimizer")),
    *((name, "exact") for name in ("FSDP1 flat", "FSDP2", "ZeRO-2")),
]


def run_without_package(root, jobs):
    (root / "jobs.json").write_text(json.dumps(jobs))
    command = [sys.executable, "-m", stock_job.__name__, root / "jobs.json"]
    variables = {"DS_ACCELERATOR": "cpu", "OMP_NUM_THREADS": "1"}
    subprocess.run(command, check=True, timeout=500, env=os.environ | variables)
    return json.loads((root / "jobs.out").read_bytes())


def run_on_nodes(root, pairs, checkpoint_of, further_cases=None):
    cases = {
        f"{name} {method}": (
            stock_job.run,
            {"job": deepcopy(JOBS[name]), "settings": METHODS[method], "checkpoint": checkpoint_of(name)}
            | {"nodes": JOBS[name].get("nodes", 2)},
        )
        for name, method in pairs
    }
    return runs.run_on_nodes(2, root, cases | (further_cases or {}))


def check_master_weights(root):
    from deepspeed.utils.zero_to_fp32 import get_fp32_state_dict_from_zero_checkpoint

    saved = root / "ZeRO-3 bf16 gossip on 2" / CHECKPOINT
    export_checkpoint(saved, root / "float32", float32=True, processes=3)
    weights = AutoModelForCausalLM.from_pretrained(root / "float32").state_dict()
    converted = get_fp32_state_dict_from_zero_checkpoint(root / "float32")  # leaves frozen weights in bf16
    runs.assert_close(weights, {name: x.float() for name, x in converted.items()})
    assert not torch.equal(weights["lm_head.weight"], weights["lm_head.weight"].bfloat16().float())


def check_zero_files(exported, stock):
    """Check that an export has the stock job's param groups, schedule and keys, and nothing of ours."""
    ours, theirs = (ZeroReader(find_tag_folder(folder)) for folder in (exported, stock))
    assert [list(x) for x in ours.engine["param_shapes"]] == [list(x) for x in theirs.engine["param_shapes"]]
    assert ours.engine["lr_scheduler"] == theirs.engine["lr_scheduler"]
    assert ours.engine.keys() <= theirs.engine.keys()
    for group, expected in zip(ours.groups, theirs.groups, strict=True):
        assert group.keys() - {"bias_correction"} <= expected.keys()
        assert (group["lr"], group["weight_decay"]) == (expected["lr"], expected["weight_decay"])
    for path in find_tag_folder(exported).iterdir():
        assert b"decentral" not in path.read_bytes()


def prepare_further_stock_jobs(root):
    """Return stock jobs that resume from checkpoints without an export, or under another library."""
    jobs = {}
    for name in ("DDP", "FSDP1", "ZeRO-3 bf16"):
        jobs[f"{name} unexported"] = [JOBS[name], str(root / f"{name} gossip on 2" / CHECKPOINT)]
    jobs["as DDP unexported"] = [{}, str(root / "ZeRO-2 exact on 2" / CHECKPOINT)]
    export_checkpoint(root / "FSDP2 exact on 2" / CHECKPOINT, root / "unsharded export", unsharded=True)
    jobs["FSDP2 as DDP"] = [{}, str(root / "unsharded export")]
    return jobs


@pytest.mark.exhaustive
@pytest.mark.timeout(950)
@both_parts
def test_a_job_switches_to_two_nodes_and_back(in_ci, tmp_path, subtests):
    pairs = [pair for pair in PAIRS if (pair in IN_CI) == in_ci]
    root, jobs = tmp_path, {name: [JOBS[name]] for name, _ in pairs}
    runs.write_model(root / "model")
    runs.write_model(
        root / "mixtral", MixtralConfig(**runs.SIZES | {"intermediate_size": 24}, num_local_experts=4)
    )
    ours = run_on_nodes(root, pairs, lambda _: None)
    for name, method in pairs:
        saved, exported = root / f"{name} {method} on 2" / CHECKPOINT, root / f"{name} {method} export"
        with subtests.test(f"export {name} {method}"):
            export_checkpoint(saved, exported)
            assert_holds_nothing_of_ours(exported)
            jobs[f"{name} {method}"] = [JOBS[name], str(exported)]
    if in_ci:
        jobs |= prepare_further_stock_jobs(root)
    stock = run_without_package(root, jobs)
    refused = {}
    if in_ci:
        saved = root / "ZeRO-2 optimizer" / CHECKPOINT
        refused = zero_refusals.make_node_cases(saved, JOBS["ZeRO-2 optimizer"], METHODS["gossip"], root)
    switched = run_on_nodes(root, pairs, lambda name: str(root / name / CHECKPOINT), refused)
    for case in refused:
        with subtests.test(case):
            assert switched[case] == [["checkpoint-1", CHECKPOINT]] * 4
    for name, method in pairs:
        case = f"{name} {method}"
        tolerance = 1e-2 if method == "gossip" else 1e-3 if "bf16" in name else 1e-5
        with subtests.test(f"from {case} to stock"):
            expected = ours[case][0]
            if "sections" in name:
                # The first long step of their warm-up follows the checkpoint. It lowers the loss of a
                # gossiping worker's own weights less, so the uninterrupted stock job is the oracle for it.
                expected = [expected[0], stock[name][1]]
            assert stock[case] == pytest.approx(expected, rel=tolerance)
        if name in WITH_SECTIONS:
            with subtests.test(f"files of {case}"):
                check_zero_files(root / f"{case} export", root / name / CHECKPOINT)
        if "is_flat" in JOBS[name]:
            with pytest.raises(RuntimeError, match="fsdp_use_orig_params"):
                switched[case]
            continue
        with subtests.test(f"from stock to {case}"):
            assert switched[case][0] == pytest.approx(stock[name], rel=tolerance)
    if in_ci:
        assert all("Error" in result for name, result in stock.items() if name.endswith("unexported"))
        assert "run_hf_decentral_export" in stock["DDP unexported"]
        assert stock["FSDP2 as DDP"] == pytest.approx(ours["FSDP2 exact"][0], rel=1e-5)
        check_master_weights(root)
        zero_refusals.check_reader(root / "ZeRO-2" / CHECKPOINT, 2, root)
        zero_refusals.check_reader(root / "ZeRO-3 bf16" / CHECKPOINT, 3, root)
        zero_refusals.check_other_optimizers(root / "ZeRO-2" / CHECKPOINT, root)
        zero_refusals.check_export(root / "ZeRO-2 optimizer gossip on 2" / CHECKPOINT, root)

"""LLaMA-Factory, Axolotl and ms-swift end as their stock runs do, under gossip and under ``auto``."""

import json
import os
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from tests.clients.frameworks.configs import SAVED_STEP, Job
from tests.clients.frameworks.runs import run_job, write_inputs

pytestmark = [pytest.mark.processes, pytest.mark.timeout(1000)]

JOBS = {
    "llamafactory-zero3": Job("llamafactory", "zero3"),
    "llamafactory-zero2-lora-dpo": Job("llamafactory", "zero2", has_lora=True, stage="dpo", topology="auto"),
    "llamafactory-fsdp1": Job("llamafactory", "fsdp1"),
    "swift-zero2-stream": Job("swift", "zero2", streams=True),
    "swift-fsdp2-lora": Job("swift", "fsdp2", has_lora=True, topology="auto"),
    "axolotl-zero3": Job("axolotl", "zero3"),
    "axolotl-fsdp2": Job("axolotl", "fsdp2"),
    "axolotl-ddp-lora": Job("axolotl", "ddp", has_lora=True, topology="auto"),
}
RESUMED = ("llamafactory-zero3", "swift-zero2-stream", "axolotl-fsdp2")


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    folder = Path(os.environ.get("FRAMEWORK_RUNS") or tmp_path_factory.mktemp("frameworks")).absolute()
    if not (folder / "inputs").exists():
        write_inputs(folder / "inputs")
    return folder


def run_once(root, name, mode, **changed):
    """Return the folder of a run, which starts only if it has not finished before."""
    job, folder = JOBS[name], root / mode / name
    variables = {"DECENTRAL_TOPOLOGY": job.topology, "DECENTRAL_OPTIM": "accumadam"}
    variables |= {"DECENTRAL_ACCUM": "1", "DECENTRAL_HORIZON": "steps"}  # AccumAdam then takes Adam's steps
    if job.streams:
        variables["DECENTRAL_AVERAGING"] = "stream"
    variables = {"stock": {}, "auto": {"DECENTRAL_METHOD": "auto"}}.get(mode, variables)
    if not (folder / "finished").exists():
        shutil.rmtree(folder, ignore_errors=True)
        run_job(job, root / "inputs", folder, variables, is_link_slow=mode == "auto", **changed)
        (folder / "finished").touch()
    return folder


def read_records(folder):
    return [json.loads((folder / f"rank{rank}.json").read_text()) for rank in range(4)]


def read_logged(folder, key):
    return [line[key] for line in read_records(folder)[0]["log"] if key in line]


def read_weights(folder):
    last = folder / f"out/checkpoint-{JOBS[folder.name].steps}"
    if files := [*folder.glob("out/*.safetensors"), *last.glob("*.safetensors")]:
        return load_file(files[0])
    dcp_to_torch_save(
        last / "pytorch_model_fsdp_0", folder / "merged.pt"
    )  # ms-swift's FSDP saves only shards
    return torch.load(folder / "merged.pt")["model"]


def read_update(root, folder):
    """Return what training has added to the saved weights, as one vector. LoRA's B starts at zero."""
    saved, initial = read_weights(folder), load_file(root / "inputs/model/model.safetensors")
    changes = [saved[name] for name in sorted(saved) if "lora_B" in name]
    changes = changes or [saved[name] - initial[name] for name in sorted(initial)]
    return torch.cat([change.flatten() for change in changes])


def compute_error(root, folder, reference):
    expected = read_update(root, reference)
    return ((read_update(root, folder) - expected).norm() / expected.norm()).item()


@pytest.mark.parametrize("name", JOBS)
def test_gossip_follows_the_stock_run(root, name):
    stock, ours = run_once(root, name, "stock"), run_once(root, name, "gossip")
    output = (ours / "node0.log").read_text()
    assert output.count("hf-decentral: 2 workers of 2 processes on 2 machines") == 1
    assert output.count("hf-decentral: train() took") == 1
    assert "hf-decentral:" not in (stock / "node0.log").read_text()
    assert all("AccumAdam" in record["optimizer"] for record in read_records(ours))
    assert max(read_logged(ours, "sent_bytes")) > 0
    if JOBS[name].library != "ddp":  # stock shards one optimizer over both nodes, and gossip one in each
        sizes = [sum(record["moments"] for record in read_records(run)) for run in (stock, ours)]
        assert sizes[1] == pytest.approx(2 * sizes[0], rel=0.01)
    error = compute_error(root, ours, stock)
    print(
        f"{name}: the update is {error:.1e} off; last loss",
        *(read_logged(x, "loss")[-1] for x in (stock, ours)),
    )
    # A stream sends one bit for each parameter, and auto may choose it.
    is_streamed = JOBS[name].streams or "stream(" in output
    assert error < (0.25 if is_streamed else 0.02)
    assert read_logged(ours, "loss") == pytest.approx(read_logged(stock, "loss"), abs=0.01)


@pytest.mark.parametrize("name", JOBS)
def test_auto_follows_the_stock_run_on_a_slow_link(root, name):
    stock, ours = run_once(root, name, "stock"), run_once(root, name, "auto")
    output = (ours / "node0.log").read_text()
    # The format depends on this machine's speed.
    expected = (
        "Running the stock job, because of FSDP1" if JOBS[name].library == "fsdp1" else "-bit gradients"
    )
    assert output.count("hf-decentral: 2 machines") == 1 and expected in output
    error = compute_error(root, ours, stock)
    print(f"{name}: the update is {error:.1e} off")
    assert error < 0.05
    assert read_logged(ours, "loss") == pytest.approx(read_logged(stock, "loss"), abs=0.01)


@pytest.mark.parametrize("name", RESUMED)
def test_a_resumed_run_ends_with_the_same_weights(root, name):
    whole = run_once(root, name, "gossip")
    checkpoint = str(whole / f"out/checkpoint-{SAVED_STEP}")
    resumed = run_once(root, name, "resumed", resume_from_checkpoint=checkpoint)
    assert read_records(resumed)[0]["steps"] == list(range(SAVED_STEP + 1, JOBS[name].steps + 1))
    assert compute_error(root, resumed, whole) == 0

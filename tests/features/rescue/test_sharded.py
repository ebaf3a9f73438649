"""Under FSDP2, the processes of a surviving machine save the last step together."""

import shutil
from pathlib import Path

import pytest
import torch

from tests.launch.rescue import assert_saved
from tests.launch.rig import Machines, needs_namespaces
from tests.versions import needs_fsdp_on_cpus

pytestmark = [needs_namespaces, needs_fsdp_on_cpus, pytest.mark.processes]

SCRIPT = f"""
import os, sys, time
import torch
from accelerate import ParallelismConfig
from torch.utils._pytree import tree_map
from transformers import Trainer, TrainingArguments
sys.path.append({str(Path(__file__).parents[3])!r})
from hf_decentral.sync.replicas.parameters import to_local
from tests.sharding import take_processors_for_accelerators
from tests.trainer import runs

def pause(*_):
    if trainer.state.global_step == 2 and os.path.exists(f"pause-{{output}}-{{args.process_index}}"):
        print("paused", flush=True)
        time.sleep(1000)

for output in sys.argv[1:]:
    model = runs.shallow_model(0.1)
    model.transformer.ln_f.register_forward_hook(pause)  # the weights are gathered here
    sharding = dict(
        fsdp=True, fsdp_config=dict(auto_wrap_policy="NO_WRAP"),
        parallelism_config=ParallelismConfig(dp_replicate_size=2, dp_shard_size=2),
    )
    args = TrainingArguments(**runs.settings(output, max_steps=4, **sharding))
    take_processors_for_accelerators()
    trainer = Trainer(model, args, train_dataset=runs.Rows())
    trainer.train()
    state = model.state_dict(), trainer.optimizer.state_dict()["state"]
    torch.save(tree_map(to_local, state), f"{{output}}-{{args.process_index}}.pt")
"""


@pytest.mark.exhaustive
def test_a_replaced_machine_gets_the_shards_and_the_run_ends_as_if_undisturbed(tmp_path):
    with Machines(tmp_path) as two:
        two.write("train.py", SCRIPT)
        alpha, beta = two.folders
        (beta / "pause-out-3").touch()
        first = two.launch(0, "--machines 2 --processes 2 --averaging plain train.py whole out")
        other = two.launch(1, f"--processes 2 {first.join_line()}")
        other.expect("paused")
        two.kill(0)
        assert_saved(other, 2)

        shutil.rmtree(alpha / "out")
        line = other.expect(r"\n    HF_DECENTRAL_RESUME=.* launch (.*)\n").replace("whole out", "out")
        first = two.launch(1, line, HF_DECENTRAL_RESUME="auto", HF_DECENTRAL_RESUME_CALL="1")
        other = two.launch(0, f"--processes 2 {first.join_line()}")
        assert (first.end(), other.end()) == (0, 0), first.output
    assert "checkpoint-2 from worker 0 on beta to worker 2 on alpha" in first.output
    for rank in range(4):
        resumed, whole = (torch.load(next(tmp_path.glob(f"*/{name}-{rank}.pt"))) for name in ("out", "whole"))
        assert whole[1][0]["exp_avg"].any()
        torch.testing.assert_close(resumed, whole, rtol=0, atol=0)

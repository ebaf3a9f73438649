"""A compiled baseline sends one All-Reduce a step, also after a validation, and counts what it sends."""

import json
import os
from contextlib import nullcontext
from itertools import pairwise

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from hf_decentral import DecentralizedPlugin
from hf_decentral.sync.allreduce.reducer.wrapper import restore_torch_reducer
from hf_decentral.tools.bench.measure import count_socket_sent_bytes
from tests.plugin import loops
from tests.processes import run
from tests.scripts import launches, translation_runs

pytestmark = [pytest.mark.processes, pytest.mark.exhaustive]

ONE_HOST = {"LOCAL_WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "ACCELERATE_USE_CPU": "true"}
BOTH = ["--topology=allreduce", "--gradient_accumulation_steps=3", "--max_steps=5"]
FLAGS = {
    "pretrain_gpt2": [*launches.SMALL, "--compile", "--eval_every=2"],
    # With label smoothing, the Trainer unwraps the model in every pass.
    "finetune_translation": [
        *translation_runs.SMALL,
        *("--torch_compile", "--eval_strategy=steps", "--eval_steps=2", "--label_smoothing_factor=0.1"),
        *("--max_eval_samples=2", "--max_predict_samples=2", "--generation_num_beams=1"),
    ],
}


def count_new_bytes():
    """On busy cores, TCP sends segments again even over loopback."""
    return count_socket_sent_bytes(with_retransmissions=False)


def count_sent_bytes(rank, name, output, compiler):
    """Run a script; return the bytes that its sockets had sent at each optimizer step."""
    os.environ.update(ONE_HOST)
    torch.compiler.set_stance(**compiler)
    sent = []
    register_optimizer_step_post_hook(lambda *_: sent.append(count_new_bytes()))
    launches.script(name).main([*FLAGS[name], *BOTH, f"--output_dir={output}"])
    return sent


# Both wrap the model as Inductor does. The first runs it without tracing.
@pytest.mark.parametrize(
    "compiler", [{"stance": "force_eager"}, {"force_backend": "eager"}], ids=["untraced", "traced"]
)
@pytest.mark.parametrize("name", FLAGS)
def test_a_script_sends_one_all_reduce_a_step(tmp_path, name, compiler):
    sent, _ = run(2, count_sent_bytes, name, str(tmp_path), compiler)
    summary = json.loads((tmp_path / "summary.json").read_text())
    each = summary["sent_bytes"] / 5
    assert each == pytest.approx(4 * summary["parameters"], rel=0.05)  # a few parameters are frozen
    assert [round((after - before) / each) for before, after in pairwise(sent)] == [1] * 4


def count_loop_all_reduces(averaging, kind):
    """Return the bytes of a step with no_sync() and of one without, as sent and as counted."""
    accelerator = loops.accelerator(dynamo_backend=None if kind == "uncompiled" else "eager")
    plugin = DecentralizedPlugin("allreduce", averaging=averaging, hosts="1,1").attach(accelerator)
    model = torch.nn.Linear(512, 512)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters()))
    if averaging == "plain":
        restore_torch_reducer(model)  # as GPT-2's baseline
    if kind == "unwrapped":
        accelerator.unwrap_model(model)
    found = []
    for accumulates in (True, True, False):
        sent, counted = count_new_bytes(), plugin.sent_bytes
        for is_last in (False, False, True):
            with accelerator.no_sync(model) if accumulates and not is_last else nullcontext():
                accelerator.backward(model(torch.ones(512)).sum())
        optimizer.step()
        accelerator.wait_for_everyone()
        found.append((count_new_bytes() - sent, plugin.sent_bytes - counted))
    return found[1:]  # the first step also connects


def run_loops(rank):
    torch.compiler.set_stance("force_eager")
    return {
        averaging: [
            count_loop_all_reduces(averaging, kind) for kind in ("uncompiled", "compiled", "unwrapped")
        ]
        for averaging in ("plain", "bf16", "int4")
    }


def test_a_loop_sends_and_counts_the_same_if_it_compiles_and_unwraps_its_model():
    for averaging, kinds in run(2, run_loops)[0].items():
        (_, once), _ = kinds[0]
        for accumulating, synchronizing in kinds:
            assert accumulating == pytest.approx((once, once), rel=0.1), (averaging, kinds)
            assert synchronizing == pytest.approx((3 * once, 3 * once), rel=0.1), (averaging, kinds)

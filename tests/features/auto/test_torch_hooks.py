"""A compression hook of torch in the script is the job that ``auto`` has to beat."""

from unittest.mock import patch

import pytest
import torch
from accelerate import DistributedDataParallelKwargs
from accelerate.utils import DDPCommunicationHookType as Hook
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

from hf_decentral import DecentralizedPlugin
from hf_decentral.features.report.auto_lines import describe_choice
from hf_decentral.sync.codecs.gradients.formats import is_quantized
from hf_decentral.sync.handlers import all_reduce
from hf_decentral.sync.replicas.torch_hooks import find_torch_hook
from hf_decentral.utils.launched import LaunchInfo
from tests.features.auto.links import STEP_SECONDS, measured_link
from tests.plugin import loops
from tests.processes import run
from tests.trainer import runs

POWER_SGD = {"comm_state_option": {"start_powerSGD_iter": 2}}
SCRIPTS = {
    "fp16": {"comm_hook": Hook.FP16},
    "bf16, registered later": {},
    "PowerSGD": {"comm_hook": Hook.POWER_SGD, **POWER_SGD},
    "PowerSGD in fp16": {"comm_hook": Hook.POWER_SGD, "comm_wrapper": Hook.FP16, **POWER_SGD},
}


def train(rank, script, **settings):
    options = SCRIPTS.get(script, {})
    accelerator = loops.accelerator(kwargs_handlers=[DistributedDataParallelKwargs(**options)])
    plugin = DecentralizedPlugin(**{"hosts": (1, 1)} | settings).attach(accelerator) if settings else None
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(400, 256), nn.Linear(256, 256))
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    if script == "bf16, registered later":
        model.register_comm_hook(None, default_hooks.bf16_compress_hook)
    for step in range(7):
        accelerator.backward(model(torch.tensor([step + rank, 7])).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    return runs.weights(model), plugin and plugin.handler.state


def keep_or_replace(rank):
    for script in SCRIPTS:
        stock, _ = train(rank, script)
        with measured_link(1e-8):
            ours, state = train(rank, script, method="auto")
        assert torch.equal(ours, stock), script
        assert "no method is faster than the script's" in describe_choice(state.choice, state)[0]

    # Uncompressed gradients would take the link for 10 steps, and PowerSGD's for a tenth of one.
    with measured_link(10):
        ours, state = train(rank, "PowerSGD", method="auto")
        assert state.choice.averaging == "plain"
        assert torch.equal(ours, train(rank, "PowerSGD")[0])

        _, plain = train(rank, "none", method="auto")
        ours, state = train(rank, "fp16", method="auto")
    assert is_quantized(state.choice.averaging) and not torch.equal(ours, train(rank, "fp16")[0])
    assert "in place of the script's fp16 hook" in describe_choice(state.choice, state)[0]
    # The hook's steps were timed. Without one, the bytes are a bound.
    assert state.choice.is_stock_timed and not plain.choice.is_stock_timed
    assert state.choice.stock_seconds == pytest.approx(6 * STEP_SECONDS, rel=0.01)
    assert plain.choice.stock_seconds == pytest.approx(10 * STEP_SECONDS, rel=0.01)

    several_connections = patch.object(all_reduce, "read_launch_info", lambda: LaunchInfo(connections=4))
    with measured_link(10), several_connections:
        assert torch.equal(train(rank, "PowerSGD", method="compression")[0], train(rank, "PowerSGD")[0])
    on_one_machine, _ = train(rank, "fp16", method="compression", hosts=(2,))
    assert torch.equal(on_one_machine, train(rank, "fp16")[0])

    named = {"topology": "allreduce", "averaging": "int4"}
    assert torch.equal(train(rank, "PowerSGD", **named)[0], train(rank, "none", **named)[0])


@pytest.mark.exhaustive
@pytest.mark.processes
def test_the_hook_runs_bit_for_bit_unless_a_format_is_faster_or_named():
    run(2, keep_or_replace)


def test_power_sgd_counts_its_factors_and_its_uncompressed_first_steps():
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=2, start_powerSGD_iter=100)
    hook = find_torch_hook(state, powerSGD_hook.powerSGD_hook)
    shapes = [(100, 10, 5), (100,), ()]
    whole = 4 * (5000 + 100 + 1)
    compressed = 4 * (2 * (100 + 50) + 100 + 1)
    assert hook.estimate_bytes(shapes, 4, steps=50) == whole
    assert hook.estimate_bytes(shapes, 4, steps=200) == (whole + compressed) / 2
    assert hook.estimate_bytes(shapes, 4, steps=0) == compressed


def test_other_hooks_are_not_taken_for_torchs():
    def own(state, bucket):
        return default_hooks.fp16_compress_hook(state, bucket)

    for hook in (own, default_hooks.fp16_compress_wrapper(own), default_hooks.allreduce_hook):
        assert find_torch_hook(None, hook) is None

"""Check that no All-Reduce of a bucket makes the backward pass wait, in our reducer or in a baseline."""

import os
from collections import Counter
from copy import deepcopy
from functools import partial

import torch
import torch.distributed as dist
from accelerate import Accelerator, DDPCommunicationHookType, DistributedDataParallelKwargs
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close

from hf_decentral import DecentralizedPlugin
from hf_decentral.features.elastic.all_reduce import _GradientHooks
from hf_decentral.sync.allreduce.reducer.wrapper import restore_torch_reducer
from hf_decentral.sync.replicas.ddp import comm_hook
from hf_decentral.tools.bench import variants
from tests.virtual_gpu import events

BUCKET_MB = 0.001  # a layer's


def prepare(model, averaging="plain", hook=DDPCommunicationHookType.NO, is_baseline=False):
    options = DistributedDataParallelKwargs(bucket_cap_mb=BUCKET_MB, comm_hook=hook)
    accelerator = Accelerator(kwargs_handlers=[options])
    DecentralizedPlugin("allreduce", averaging=averaging).attach(accelerator)
    model = accelerator.prepare(model)
    if is_baseline:
        restore_torch_reducer(model)
    return model


def build_variant(name, model):
    kind, _, argument = name.partition(":")
    inputs = variants.VariantBuilderInputs(model, partial(torch.optim.SGD, lr=0.1), argument, 2, 2)
    return variants.TABLE[kind].make(inputs).module


def wrap_for_elastic(model):
    wrapped = DistributedDataParallel(model, bucket_cap_mb=BUCKET_MB)
    wrapped.register_comm_hook(_GradientHooks(), comm_hook)
    return wrapped


WRAPPERS = {
    "plain": prepare,
    "bf16": partial(prepare, averaging="bf16"),
    "Accelerate's fp16 hook": partial(prepare, hook=DDPCommunicationHookType.FP16),
    "the scripts' baseline": partial(prepare, is_baseline=True),
    "the scripts' bf16 baseline": partial(prepare, averaging="bf16", is_baseline=True),
    "elastic": wrap_for_elastic,
    **{f"bench's {name}": partial(build_variant, f"{name}:{BUCKET_MB}mb") for name in ("ddp", "ddp_bf16")},
    **{f"bench's {name}": partial(build_variant, name) for name in ("ddp_powersgd:16", "post_local_sgd")},
}


def count_stalls(wrap):
    """Check the mean gradients of three passes, and return how often the compute stream has stalled."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(16, 16) for _ in range(4))).cuda()
    inputs = torch.randn(2, 16).cuda()
    alone = deepcopy(model)
    alone(inputs).square().mean().backward()
    wrapped = wrap(model)
    events.steps[:] = [Counter()]
    for _ in range(3):
        model.zero_grad()
        wrapped(inputs[dist.get_rank()]).square().mean().backward()
        assert_close(
            [p.grad for p in model.parameters()], [p.grad for p in alone.parameters()], atol=1e-3, rtol=0.01
        )
    assert events.count(events.steps[-1], "nccl|allreduce") >= 3
    return events.count(events.steps[-1], "stall")


if __name__ == "__main__":
    Accelerator()
    for release in ("2.14", "2.15"):
        os.environ["VIRTUAL_GPU_NCCL"] = release
        assert (count_stalls(DistributedDataParallel) > 0) == (release == "2.15")
        stalls = {name: count_stalls(wrap) for name, wrap in WRAPPERS.items()}
        assert not any(stalls.values()), stalls

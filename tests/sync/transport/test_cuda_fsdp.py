"""Real FSDP2 in bf16 on the stand-in streams: it frees the buffer that it passes to our hook."""

from functools import partial
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from hf_decentral import QuantizedAllReduce
from tests.processes import run
from tests.streams import Event, Gpu, Stream, stand_in_gpu
from tests.sync.transport.hook_buffers import release_hook_buffers

pytestmark = pytest.mark.processes


def early_frees():
    mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard"))
    model = nn.Sequential(*(nn.Linear(64, 64) for _ in range(3)))
    for module in (*model, model):
        fully_shard(
            module, mesh=mesh["shard"], mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16)
        )
    coded = QuantizedAllReduce("int4", mesh=mesh["replicate"])
    coded.attach(model)
    with stand_in_gpu() as gpu, release_hook_buffers():
        streams = {"Stream": lambda *_, **__: Stream(gpu), "current_stream": lambda *_: gpu.current}
        with patch.multiple(torch.cpu, stream=gpu.on, Event=partial(Event, gpu), **streams):
            # FSDP2's stream takes the next module's buffer without waiting for the main one.
            gpu.main_guards = False
            model(torch.randn(4, 64)).float().square().mean().backward()
    coded.close()
    return {
        place for place in gpu.early_frees if place.startswith("hf_decentral.sync.codecs.gradients.packing")
    }


def with_and_without_recording(rank):
    ours, record = early_frees(), Gpu.record_stream
    with patch.object(
        Gpu, "record_stream", lambda gpu, t, stream: t.dtype == torch.bfloat16 or record(gpu, t, stream)
    ):
        return ours, early_frees()


def test_the_hooks_buffer_outlives_its_reduction():
    for ours, mutant in run(2, with_and_without_recording):
        assert not ours and mutant

"""Check on two nodes of virtual GPUs that every library computes while the nodes' messages are in flight.

The arguments are an output folder and cases such as ``zero3:stream``.
"""

import sys
from contextlib import contextmanager
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from transformers import TrainerCallback

from hf_decentral.errors import LaunchError
from hf_decentral.features.sharded.deepspeed.partition import Shard
from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.transport import ProcessTransport, groups
from hf_decentral.sync.transport.collectives import CollectivePipeline
from hf_decentral.sync.transport.pinned import PinnedTensor
from tests.features.sharded.deepspeed.runs import OFFLOAD
from tests.virtual_gpu import events
from tests.virtual_gpu.libraries import connect, open_trainer

DEVICE_WAIT = "sync|synchronize"
# As in the manual. ZeRO's later trainings reuse two of them.
_OF_ZERO = {"plain": 3, "stream": 3, "split": 4}
NCCL_GROUPS = {
    "ddp": {"plain": 1, "stream": 2, "split": 3},
    "fsdp": {"plain": 4, "stream": 4, "split": 5},
    "zero2": _OF_ZERO,
    "zero3": _OF_ZERO,
}


def spy_on(owner, name):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


@contextmanager
def watch_gossip():
    """Yield a function that counts the messages for which nothing has waited yet."""
    with spy_on(ProcessTransport, "start") as sends, spy_on(ProcessTransport, "_wait_for_work") as waits:

        def connect(*args, original=ProcessTransport.connect_neighbours, **kwargs):
            original(*args, **kwargs)
            sends.reset_mock()  # those messages have arrived, and not all came from start()
            waits.reset_mock()

        with patch.object(ProcessTransport, "connect_neighbours", connect):
            yield lambda: sends.call_count - waits.call_count


@contextmanager
def watch_residuals():
    """Yield the same for ``split``, and check that its residuals cross the bus on side streams."""
    streams = []

    def record_stream(name):
        original = getattr(PinnedTensor, name)

        def copy(*args):
            streams.append(torch.cuda.current_stream().stream_id)
            return original(*args)

        return patch.object(PinnedTensor, name, copy)

    def move(*args, original=QuantizedReducer.widen_room):  # once, on the default stream
        count = len(streams)
        original(*args)
        del streams[count:]

    with (
        spy_on(CollectivePipeline, "submit") as submits,
        record_stream("read_into"),
        record_stream("write"),
        patch.object(QuantizedReducer, "widen_room", move),
    ):
        yield lambda: len(submits.call_args.args[0]._pending) if submits.called else 0
    steady = streams[len(streams) // 2 :]  # planning reads them on the default stream
    assert steady and all(steady), streams


def list_nccl_groups():
    return {
        group for group in dist.distributed_c10d._world.pg_map if "nccl" in dist.get_backend_config(group)
    }


def check_overlap(library, method):
    """Check that from step 2 on, each pass has a message in flight, and nothing waits for the device."""
    in_flight = []
    earlier_groups = list_nccl_groups()
    watch, width = (watch_residuals(), 128) if method == "split" else (watch_gossip(), 32)
    with watch as count_messages, open_trainer(library, method, width) as (trainer, log):

        def watch_backward(module, inputs, output):
            output["loss"].register_hook(lambda _: in_flight.append(count_messages()))

        trainer.model.register_forward_hook(watch_backward)
        events.steps[-1].clear()  # the end of the last case
        trainer.train()
    added_groups = list_nccl_groups() - earlier_groups
    # While another test adds network interfaces, the processes may seem to be hosts that gloo cannot join.
    has_gloo = not any(groups._gloo_connection_errors.get(dist.group.WORLD, {}).values())
    assert not has_gloo or len(added_groups) <= NCCL_GROUPS[library][method], (
        library,
        method,
        len(added_groups),
    )
    for handle in trainer.plugin.handles:  # a stream's means go through the host
        mean = handle.transport.average_(torch.tensor([float(handle.worker)]).cuda())
        assert mean.item() == (handle.workers - 1) / 2, (library, method)
    assert len(in_flight) == 8 and min(in_flight[2:]) > 0, (library, method, in_flight)
    device_waits = [key for step in log.events[1:] for key in step if key.startswith(DEVICE_WAIT)]
    assert not device_waits, (library, method, device_waits)
    # A checksum copies the weights to the host.
    assert not [key for step in log.events[1:] for key in step if "checksums.py" in key], (library, method)
    # The residuals or the shared model move to the GPU in step 3, and stay there.
    if method == "split":
        assert [any("pinned" in key for key in step) for step in log.events] == [True, True, True, False]
    elif method == "stream":
        assert [any("gpu_cache" in key for key in step) for step in log.events] == [False, False, True, False]


def check_offload():
    """Check that a step casts only a fragment's parameters again, and that the chooser knows of the host."""
    counts = []

    class CountCasts(TrainerCallback):
        def on_step_begin(self, *args, **kwargs):
            views.reset_mock()

        def on_step_end(self, *args, **kwargs):
            counts.append(views.call_count)
            partition = trainer.plugin.handles[0].slices._partition
            for shard, master in partition.list_masters():
                assert torch.equal(shard.view_in_model().cpu(), master.bfloat16())

    with (
        spy_on(Shard, "view_in_model") as views,
        open_trainer("zero3", "stream", zero=OFFLOAD) as (trainer, _),
    ):
        trainer.add_callback(CountCasts())
        trainer.train()
    assert counts[1] == 0 and 0 < max(counts[2:]) < len(list(trainer.model.parameters())), counts


@patch.object(groups, "_find_gloo_connection_error", lambda: "no route")
def check_offload_without_gloo():
    groups._gloo_connection_errors.clear()
    with (
        open_trainer("zero2", "plain", zero=OFFLOAD) as (trainer, _),
        pytest.raises(LaunchError, match="GLOO_SOCKET_IFNAME"),
    ):
        trainer.train()


if __name__ == "__main__":
    connect()
    torch.cuda.synchronize()
    assert events.count(events.steps[-1], DEVICE_WAIT) == 1
    for case in sys.argv[2:]:
        check_overlap(*case.split(":"))
    check_offload()
    check_offload_without_gloo()

"""A change of format loses nothing, and a new format is a class and a row, for each caller of HostMean."""

from dataclasses import dataclass

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from hf_decentral import QuantizedAllReduce
from hf_decentral.errors import SettingsError
from hf_decentral.job.elastic.gradient_mean import GradientAverager, ScalarsSentWithGradients
from hf_decentral.job.elastic.group import HostGroup
from hf_decentral.sync.codecs.gradients import formats, tiles
from hf_decentral.sync.replicas.parameters import to_local
from tests.processes import run
from tests.sync.allreduce.test_all_reduce_faults import noise

pytestmark = pytest.mark.processes
SIDE = 256


@dataclass(frozen=True)
class RowsInTurn(tiles.TileFormat):
    """Sends one row in k exactly, and zeros for the others. It is its own quantizer."""

    k: int = 2
    takes_turn = True

    def plan_chunk(self, parts, workers):
        return tiles.find_best_tiling(parts, workers, self, unit=16, largest=4096)

    def count_tile_bits(self, height, width):
        return 32 * height * width

    def make_quantizer(self, height, width, device):
        return self

    def encode(self, tiles, residual, turn):
        message, rows = torch.zeros_like(tiles), slice(turn % self.k, None, self.k)
        message[:, rows] = residual.add_(tiles)[:, rows]
        residual.sub_(message)
        return message

    def decode(self, message, weight=1.0):
        return message * weight

    def decode_mean(self, first, second):
        return (first + second) / 2

    def view_scales(self, message):
        return message


def make_caller(kind, averaging, hosts):
    """Return a HostMean, and a function that averages a gradient through this kind of caller."""
    model = layer = nn.Linear(SIDE, SIDE, bias=False)
    if kind == "group":
        group = HostGroup(dist.get_rank(), dist.get_world_size(), 60)
        store = dist.distributed_c10d._get_default_store().underlying_store
        group.connect(f"127.0.0.1:{store.port}", averaging, "127.0.0.1")
        averager = GradientAverager(
            group, {"w": layer.weight}, averaging, False, lambda jobs: [job() for job in jobs]
        )
        mean = averager.host_mean
    else:
        if kind == "fsdp":
            mesh = init_device_mesh("cpu", (dist.get_world_size(), 1), mesh_dim_names=("replicate", "shard"))
            fully_shard(model, mesh=mesh["shard"])
            reducer = QuantizedAllReduce(averaging, hosts, mesh=mesh["replicate"])
        else:
            model, reducer = DistributedDataParallel(model), QuantizedAllReduce(averaging, hosts)
        reducer.attach(model)
        mean = reducer._mean

    def average(gradient):
        model.zero_grad()
        (model(torch.eye(SIDE)) * gradient.T).sum().backward()
        if kind == "group":
            averager.submit_remaining_gradients(ScalarsSentWithGradients(0, 0, 0))
            averager.wait()
            mean.finish_step()
            averager.write_mean_gradients()
            dist.barrier()
        return to_local(layer.weight.grad).clone()

    return mean, average


def check_changes(kind, hosts, first, changes):
    """Return all means, after checking that they add up to the gradients, and that each resumes exactly."""
    mean, average = make_caller(kind, first, hosts)
    rank, workers, means, total = dist.get_rank(), dist.get_world_size(), [], 0
    for step, change in enumerate([None, None, *changes, "plain"]):
        if change:
            mean.set_format(change)
        gradients, state = noise(step, workers, SIDE, SIDE), mean.state_dict()
        means.append(average(gradients[rank]))
        total += gradients.mean(0)
        mean.load_state_dict({})
        assert mean.averaging == first
        mean.load_state_dict(state)
        assert torch.equal(average(gradients[rank]), means[-1]), (kind, step)
    torch.testing.assert_close(sum(means), total, rtol=0, atol=1e-4)
    for wrong in ("int3", "rows(0)", "rows(2, 2)", "rows(1.5)", "rows("):
        with pytest.raises(SettingsError) as caught:
            mean.set_format(wrong)
        assert wrong in str(caught.value) and mean.averaging == "plain"
    mean.set_format("bf16")
    means.append(average(gradients[rank]))
    assert 1e-4 < (means[-1] - gradients.mean(0)).abs().max() < 0.03
    return torch.stack(means)


def change_formats(rank, hosts):
    formats.FORMATS["rows"] = formats.FORMATS["int8"]._replace(
        home=f"{__name__}.RowsInTurn", arguments=("k",)
    )
    formats.QUANTIZED["rows"] = 32
    means = []
    for kind in ("ddp", "fsdp", "group"):
        means.append(check_changes(kind, hosts, "int1", ["int8", "int4", "int2", "int1", "int4", None]))
        means.append(turns := check_changes(kind, hosts, "rows", ["rows(3)"]))
        assert not (turns[0] * turns[1]).any()  # other rows in each step, the same on all hosts
    return torch.cat(means)


@pytest.mark.parametrize("hosts", [(0, 1), (0, 0, 1, 1)])
def test_a_change_of_format_loses_no_residual_and_is_resumed(hosts):
    first, *others = run(len(hosts), change_formats, hosts)
    assert all(torch.equal(first, other) for other in others)

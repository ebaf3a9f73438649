"""A change of format loses nothing, and a new format is a class and a row, for each caller of HostMean."""

from dataclasses import dataclass

import pytest
import torch
import torch.distributed as dist

from hf_decentral.errors import SettingsError
from hf_decentral.sync.codecs.gradients import formats, tiles
from tests.processes import run
from tests.sync.allreduce.callers import SIDE, make_caller
from tests.sync.allreduce.given_gradients import noise

pytestmark = pytest.mark.processes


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


@pytest.mark.ci_cells("hosts0")
@pytest.mark.parametrize("hosts", [(0, 1), (0, 0, 1, 1)])
def test_a_change_of_format_loses_no_residual_and_is_resumed(hosts):
    first, *others = run(len(hosts), change_formats, hosts)
    assert all(torch.equal(first, other) for other in others)

"""Count the bytes of the residuals that cross the bus, with and without room on the GPU.

python -m tests.virtual_gpu torchrun --standalone --nproc-per-node 2 tests/virtual_gpu/residual_cache.py
"""

import io
import os
from contextlib import nullcontext
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode

from hf_decentral import QuantizedAllReduce
from tests.virtual_gpu.install import CARD, fill_card

GPU = torch.device("cuda", int(os.environ["RANK"]))
WIDTH = 192  # its rows divide among two or three hosts without padding
NUMEL = WIDTH**2
# Bytes an element, to the GPU and to the host.
SPLIT, NOTHING, FILL, WRITE_BACK = (8, 4), (0, 0), (4, 0), (0, 4)


class BusCounter(TorchDispatchMode):
    """Counts the bytes that are copied to the GPU, and to the host."""

    def __init__(self):
        super().__init__()
        self._bytes = [0, 0]

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        result = operation(*args, **kwargs or {})
        if operation in (torch.ops.aten.copy_.default, torch.ops.aten._to_copy.default):
            source = args[operation is torch.ops.aten.copy_.default]
            self._bytes[result.is_cpu] += result.nbytes * (source.is_cpu != result.is_cpu)
        return result

    @property
    def per_element(self):
        return tuple(round(count / NUMEL, 1) for count in self._bytes)


class Run:
    def __init__(self, code):
        torch.manual_seed(dist.get_rank())
        self.model = DistributedDataParallel(nn.Linear(WIDTH, WIDTH, bias=False).to(GPU))
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.reducer = QuantizedAllReduce(code)
        self.reducer.attach(self.model)

    def step(self, rows=2, passes=1, scale=1.0):
        with BusCounter() as bus:
            self.reducer.send_residuals()
            for _ in range(passes):
                (self.model(torch.randn(rows, WIDTH, device=GPU)).square().sum() * scale).backward()
            if scale == 1:
                self.optimizer.step()
            self.optimizer.zero_grad()
        return bus.per_element

    @torch.no_grad()
    def evaluate(self):
        with BusCounter() as bus:
            self.model(torch.ones(WIDTH, device=GPU))
        return bus.per_element

    def save(self):
        torch.save([self.model.module.weight.detach().cpu(), self.reducer.state_dict()], file := io.BytesIO())
        return file.getvalue()


def add(*counts):
    return tuple(map(sum, zip(*counts, strict=True)))


def train(has_room):
    """Return the counts and the checkpoints of a run in which the residuals have to leave four times."""
    run = Run("split")
    with nullcontext() if has_room else fill_card():
        counts = [run.step() for _ in range(4)] + [run.step(rows=1), run.evaluate()]
        counts += [run.step() for _ in range(3)] + [run.step(scale=torch.inf), run.step()]
        counts += [run.step(rows=3) for _ in range(3)]
        saved = [run.save()]
        counts += [run.step() for _ in range(3)]
        run.reducer.load_state_dict(torch.load(io.BytesIO(saved[0]))[1])
        counts += [run.step() for _ in range(4)]
        saved.append(run.save())
    run.reducer.close()
    return counts, saved


def check_both_placements():
    (on_host, expected), (on_gpu, saved) = train(has_room=False), train(has_room=True)
    assert saved == expected and saved[0] != saved[1]
    assert on_host == [*[SPLIT] * 5, NOTHING, *[SPLIT] * 15], on_host
    moving_in = [SPLIT, SPLIT, add(SPLIT, FILL)]
    # The longer batch: its signs have been read from the GPU before the forward pass begins.
    longer = [add((4, 4), WRITE_BACK), *moving_in[1:]]
    until_longer = [*moving_in, NOTHING, NOTHING, WRITE_BACK, *moving_in, NOTHING, NOTHING]
    assert on_gpu == [*until_longer, *longer, *moving_in, *moving_in, NOTHING], on_gpu


def check_room_is_judged_by_whole_steps():
    """Check that the residuals wait for the optimizer's state, and leave a GPU that has become full."""
    run = Run("int4")
    assert run.step(passes=4) == (16, 16)
    assert [run.step() for _ in range(3)] == [(4, 4), (8, 4), NOTHING]
    with fill_card():
        assert [run.step() for _ in range(3)] == [NOTHING, WRITE_BACK, (4, 4)]
    run.reducer.close()


def check_longer_batch_needs_room_of_its_own():
    """Check that a peak which included the residuals is no reason to bring them back for a longer batch."""
    run = Run("int4")
    # Room for half of the residuals beyond the peak, which that batch does not raise.
    with patch("torch.cuda.max_memory_allocated", lambda device=None: peak):
        peak = 0
        assert [run.step() for _ in range(4)][-1] == NOTHING
        peak = 0.75 * CARD.total_memory - 2 * NUMEL
        assert [run.step(rows=3) for _ in range(4)] == [(4, 8), (4, 4), (4, 4), (4, 4)]
    run.reducer.close()


def check_all():
    check_both_placements()
    check_room_is_judged_by_whole_steps()
    check_longer_batch_needs_room_of_its_own()


if __name__ == "__main__":
    torch.cuda.set_device(GPU)
    dist.init_process_group("nccl")
    check_all()

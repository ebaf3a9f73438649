"""Count the bytes of the residuals that cross the bus, with and without room on the GPU.

python -m tests.virtual_gpu torchrun --standalone --nproc-per-node 2 tests/virtual_gpu/placement.py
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
from hf_decentral.sync.allreduce import mean, residuals
from hf_decentral.sync.transport import pinned
from tests.virtual_gpu.install import CARD, fill_card

GPU = torch.device("cuda", int(os.environ["RANK"]))
WIDTH = 192  # its rows divide among two or three hosts without padding
NUMEL = WIDTH**2
# Bytes an element, to the GPU and to the host.
SPLIT, NOTHING, MOVE = (8, 4), (0, 0), (4, 0)


class BusCounter(TorchDispatchMode):
    """Counts the bytes that are copied to the GPU, and to the host."""

    def __init__(self):
        super().__init__()
        self.nbytes = [0, 0]

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        result = operation(*args, **kwargs or {})
        if operation in (torch.ops.aten.copy_.default, torch.ops.aten._to_copy.default):
            source = args[operation is torch.ops.aten.copy_.default]
            self.nbytes[result.is_cpu] += result.nbytes * (source.is_cpu != result.is_cpu)
        return result

    @property
    def per_element(self):
        return tuple(round(count / NUMEL, 1) for count in self.nbytes)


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
    """Return the counts and the checkpoints of a run with an evaluation, an overflow and a resume."""
    run = Run("split")
    with nullcontext() if has_room else fill_card():
        counts = [run.step() for _ in range(3)]
    with fill_card() if has_room else nullcontext():  # too late to change anything
        assert run.evaluate() == NOTHING
        counts += [run.step(rows=3), run.step(scale=torch.inf), run.step()]
        saved = [run.save()]
        counts += [run.step() for _ in range(3)]
        run.reducer.load_state_dict(torch.load(io.BytesIO(saved[0]))[1])
        counts += [run.step() for _ in range(3)]
        saved.append(run.save())
    assert all(x.is_cpu for x in run.reducer.state_dict().values())
    run.reducer.close()
    return counts, saved


def check_both_placements():
    (on_host, expected), (on_gpu, saved) = train(has_room=False), train(has_room=True)
    assert saved == expected and saved[0] != saved[1]
    assert on_host == [SPLIT] * 12, on_host
    assert on_gpu == [SPLIT, SPLIT, add(SPLIT, MOVE), *[NOTHING] * 9], on_gpu


def check_room_is_judged_by_whole_steps():
    """Check that the residuals wait for the optimizer's state, and that a later format keeps their room."""
    run = Run("int4")
    assert run.step(passes=4) == (16, 16)
    assert [run.step() for _ in range(3)] == [(4, 4), (8, 4), NOTHING]
    with fill_card():
        run.reducer.set_format("int8")
        assert [run.step() for _ in range(2)] == [MOVE, NOTHING]  # int4's residuals are sent once
    run.reducer.close()


def check_a_quarter_stays_free():
    for spare, last in (3 * NUMEL, (4, 4)), (5 * NUMEL, NOTHING):
        run = Run("int4")
        with patch("torch.cuda.max_memory_allocated", return_value=0.75 * CARD.total_memory - spare):
            assert [run.step() for _ in range(4)][-1] == last
        run.reducer.close()


def check_host_memory_counts_the_residuals_dtype():
    """Check with 7 free bytes for each element, of which a checkpoint takes 4."""
    free = 7 * NUMEL * int(os.environ["LOCAL_WORLD_SIZE"])
    for code, has_triton, fits in ("int4", True, True), ("int4", False, False), ("int1", True, False):
        with (
            patch.object(pinned, "read_free_host_memory", lambda: free),
            patch.object(residuals, "has_triton", return_value=has_triton),
        ):
            run = Run(code)
        assert run.step() == ((4, 4) if fits else NOTHING), (code, has_triton)
        run.reducer.close()


@patch.object(mean, "MIN_ELEMENTS_TO_COMPILE", 0)
def check_only_formats_without_kernels_are_compiled():
    for code, is_compiled in ("int4", False), ("int1", True):
        with patch.object(mean.QuantizedReducer, "compile_quantizers") as compile_quantizers:
            Run(code).reducer.close()
        assert compile_quantizers.called == is_compiled


def check_all():
    check_both_placements()
    check_room_is_judged_by_whole_steps()
    check_a_quarter_stays_free()
    check_host_memory_counts_the_residuals_dtype()
    check_only_formats_without_kernels_are_compiled()


if __name__ == "__main__":
    torch.cuda.set_device(GPU)
    dist.init_process_group("nccl")
    check_all()

"""Check on two virtual GPUs where residuals are kept, and what a step allocates beyond DDP."""

import gc
import os
import tempfile
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close
from transformers import TrainerCallback

from benchmarks.simulated_all_reduce import simulate_collectives
from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments, QuantizedAllReduce
from hf_decentral.features.elastic.gradient_mean import GradientAverager, ScalarsSentWithGradients
from hf_decentral.features.elastic.group import HostGroup
from hf_decentral.sync.allreduce.low_bit_rule import RunConditions
from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.allreduce.small_models import ChunkOptions
from hf_decentral.sync.codecs.gradients import tiles
from hf_decentral.sync.codecs.gradients.formats import build_format
from hf_decentral.sync.transport import collectives, pinned
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.trainer.bucket_views import use_bucket_views_if_safe
from tests.virtual_gpu import placement
from tests.virtual_gpu.install import CARD

RANK = int(os.environ["RANK"])
GPU = torch.device("cuda", RANK)


@patch.object(pinned, "_PAGE", 10_000)
def simulate(code: str, hosts: int, offloads: bool) -> list[object]:
    """Return the means and residuals of some steps, with a resume and an overflow."""
    torch.manual_seed(0)
    positions, seen = [collectives.WorkerPosition(k, hosts) for k in range(hosts)], []
    fmt, options = build_format(code), ChunkOptions(room=0 if offloads else torch.inf)
    workers = [QuantizedReducer({"w": (256, 256)}, fmt, p, GPU, options=options) for p in positions]
    for scale in (1, 1, torch.inf, 1):
        gradients = torch.randn(hosts, 256 * 256, device=GPU) * scale
        pairs = zip(workers, gradients, strict=True)
        simulate_collectives([w.iter_all_reduce_collectives(*w.chunks, {"w": g}) for w, g in pairs])
        for worker in workers:
            worker.finish_step(worker.checksum)
        seen += [gradients, state := workers[0].copy_residuals()]
        assert state["w"].is_cpu == offloads and state["w"].any() == (scale == 1)
        assert not workers[0].load_residuals(state)
    return seen


@patch.object(tiles, "SMALLEST_CHUNK", 1)
@patch.object(collectives, "_MAX_BYTES_IN_FLIGHT", 1)
def measure_peak(is_stock: bool) -> float:
    """Return the bytes a parameter with accumulation, through a checkpoint and a change of format."""
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    before, layers = torch.cuda.memory_allocated(), [nn.Linear(128, 128, bias=False) for _ in range(11)]
    model = nn.Sequential(*layers).to(GPU)
    model = DistributedDataParallel(model, bucket_cap_mb=0.01, gradient_as_bucket_view=not is_stock)
    reducer = QuantizedAllReduce("int4")
    if not is_stock:
        reducer.attach(model)
    for code in ("int4", "int8", "bf16", "bf16"):
        model.zero_grad()
        with model.no_sync():
            model(torch.randn(128, device=GPU)).sum().backward()
        model(torch.randn(128, device=GPU)).sum().backward()
        reducer.load_state_dict(reducer.state_dict())
        reducer.set_format(code)
    return (torch.cuda.max_memory_allocated() - before) / (11 * 128 * 128)


@patch.object(tiles, "SMALLEST_CHUNK", 1)
@patch.object(collectives, "_MAX_BYTES_IN_FLIGHT", 1)
def measure_elastic_peak() -> float:
    """Return the bytes a parameter that an elastic host's exchange takes, and check its mean."""
    params = {str(k): nn.Parameter(torch.zeros(128, 128, device=GPU)) for k in range(11)}
    for p in params.values():
        p.grad = torch.full_like(p, 1.0 + 2 * RANK)
    group = HostGroup(RANK, 2, 60)
    group.connect(f"127.0.0.1:{os.environ['MASTER_PORT']}", "elastic", "127.0.0.1")
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    averager = GradientAverager(group, params, "int4", False, lambda jobs: [job() for job in jobs])
    for _ in range(2):
        averager.submit_remaining_gradients(ScalarsSentWithGradients(0, 0, 0))
        averager.wait()
        averager.host_mean.finish_step()
    peak = (torch.cuda.max_memory_allocated() - before) / (11 * 128 * 128)
    assert_close(averager.means["0"].cpu(), torch.full((128 * 128,), 2.0), rtol=0.1, atol=0)
    group.barrier()
    print(f"an elastic exchange takes {peak:.1f} bytes a parameter")
    return peak


def choose_in_a_full_container(folder: Path) -> str:
    """Return what auto takes on a slow link, if the second host has no free memory."""
    (folder / "memory.max").write_text("1001000\n" if RANK else "max\n")
    (folder / "memory.stat").write_text("anon 1000000\nfile 0\n")
    model, reducer = DistributedDataParallel(nn.Linear(64, 64).to(GPU)), QuantizedAllReduce("auto")
    with patch.object(pinned, "_CGROUP", folder):
        reducer.attach(model)
        reducer._mean.get_conditions = lambda: RunConditions(LinkBandwidth(1.0, False))
        for _ in range(5):  # on such a link, no more steps are timed
            model(torch.randn(64, device=GPU)).sum().backward()
    assert not reducer._mean.observer.is_trying
    return reducer._mean.chosen


def check_views_only_for_known_code(folder: str) -> None:
    class OwnStep(DecentralizedTrainer):
        def training_step(self, *args): ...

    class OwnCallback(TrainerCallback):
        def on_optimizer_step(self, *args, **kwargs): ...

    class OwnOptimizer(torch.optim.SGD): ...

    def assign_own_step(*args):
        trainer = DecentralizedTrainer(*args)
        trainer.training_step = lambda *args: None
        return trainer

    def add_callback_after_a_training(*args):
        use_bucket_views_if_safe(trainer := DecentralizedTrainer(*args))
        trainer.add_callback(OwnCallback)
        return trainer

    def has_views(kind=DecentralizedTrainer, **given):
        args = DecentralizedTrainingArguments(folder, averaging="int4", hosts="1,1", report_to="none")
        use_bucket_views_if_safe(trainer := kind(model, args, **given))
        return trainer.accelerator.ddp_handler.gradient_as_bucket_view

    model = nn.Linear(2, 2).to(GPU)
    assert has_views() and has_views(optimizers=(torch.optim.SGD(model.parameters()), None))
    assert not has_views(OwnStep) and not has_views(callbacks=[OwnCallback])
    assert not has_views(assign_own_step) and not has_views(add_callback_after_a_training)
    assert not has_views(optimizers=(OwnOptimizer(model.parameters()), None))


if __name__ == "__main__":
    torch.cuda.set_device(GPU)
    dist.init_process_group("nccl")
    case = ("int4", 3) if RANK else ("int1", 2)
    assert_close(
        simulate(*case, True), simulate(*case, False), rtol=0, atol=0, equal_nan=True, check_device=False
    )
    stock, ours = measure_peak(True), measure_peak(False)
    assert ours <= stock + 1, (stock, ours)
    assert measure_elastic_peak() < 4 + 3  # the copy for a retry and the chunks in flight; residuals take 4
    placement.check_all()
    with tempfile.TemporaryDirectory() as folder:
        check_views_only_for_known_code(folder)
        assert choose_in_a_full_container(Path(folder)) == "int4"  # its GPU has room
        CARD.total_memory = 0
        assert choose_in_a_full_container(Path(folder)) == "bf16"

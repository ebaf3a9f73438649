"""Set up a process of either training script: its log, its CPU core, and torch's PowerSGD."""

from __future__ import annotations

import logging
from typing import Any

import torch
from accelerate.utils import DistributedDataParallelKwargs
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

from hf_decentral.errors import out_of_range_error
from hf_decentral.job.config.settings import Settings
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.sync.replicas.torch_hooks import TorchHook
from hf_decentral.tools.bench import variants
from hf_decentral.tools.bench.allocator import keep_freed_memory
from hf_decentral.tools.bench.cores import pin_to_one_core
from hf_decentral.tools.experiments.catalog import get_optimizer_family


def show_package_messages() -> None:
    """Print the package's log, which includes the startup message and the run's report."""
    logging.basicConfig(format="%(message)s")
    logging.getLogger("hf_decentral").setLevel(logging.INFO)


def hide_data_messages() -> None:
    """Hide the data readers' messages in this process, since all processes read the same data."""
    logging.getLogger("hf_decentral.tools.text").setLevel(logging.ERROR)


def print_preparation(data: str, commit: str | None) -> None:
    """Print the last line of ``--prepare_only``, with the flag that makes a run use this very data."""
    line = f"Prepared {data}."
    if commit:
        line += f" To train on this commit, give --dataset_revision {commit}."
    print(line)  # noqa: T201


def run_on_one_core() -> None:
    """Apply ``--one_core``. Call it before the process group starts, whose threads must stay there too."""
    pin_to_one_core()
    torch.set_num_threads(1)
    keep_freed_memory(2**30)  # or page faults take a tenth of a small model's step


def check_powersgd(rank: int | None, settings: Settings, is_fp16: bool) -> None:
    """Raise if ``--powersgd_rank`` was given to a run that cannot use it."""
    if rank and (settings.topology, settings.averaging) != ("allreduce", "plain"):
        expected = "it only with --topology allreduce and plain gradients"
        raise out_of_range_error("--powersgd_rank", rank, expected, "leave out one of the two methods")
    if rank and is_fp16:
        expected = "no fp16 with it, since one overflow would stay in PowerSGD's error feedback for good"
        advice = (
            "train in bf16 instead of the recipe's fp16: add `-- --mixed_precision bf16` to "
            "`reproduce gpt2`, or `-- --bf16` to `reproduce translation`"
        )
        raise out_of_range_error("--powersgd_rank", rank, expected, advice)


def use_powersgd(plugin: DecentralizedPlugin, rank: int) -> None:
    """Have DDP take torch's PowerSGD hook, as in ``hf-decentral compare``. Call it after ``tune_ddp``."""

    class WithPowerSgd(DistributedDataParallelKwargs):  # type: ignore[misc]
        def register_comm_hook(self, model: Any) -> None:
            variants.register_powersgd(model, rank)
            params = [param for param in model.parameters() if param.requires_grad]
            hook = TorchHook(powerSGD_hook, powerSGD_hook, PowerSGDState(None, rank))
            sent_bytes = hook.estimate_bytes([param.shape for param in params], params[0].itemsize, steps=0)
            saved_bytes = sum(param.nbytes for param in params) - sent_bytes

            def correct_traffic(_: torch.Tensor) -> None:
                if model.require_backward_grad_sync:  # the plugin counts whole gradients
                    traffic.ring_bytes -= saved_bytes

            params[0].register_post_accumulate_grad_hook(correct_traffic)

    traffic: Any = plugin.handler.traffic
    accelerator = plugin.accelerator
    accelerator.ddp_handler = WithPowerSgd(**vars(accelerator.ddp_handler))
    if accelerator.device.type == "cpu":
        accelerator.ddp_handler.bucket_cap_mb = variants.POWERSGD_CPU_BUCKET_MB


def describe_averaging(plugin: DecentralizedPlugin, powersgd_rank: int | None) -> str:
    """Return the ``averaging`` of summary.json."""
    return f"powersgd({powersgd_rank})" if powersgd_rank else plugin.averaging


def describe_optimizer(plugin: DecentralizedPlugin, flag: str) -> str:
    """Return the ``optim`` of summary.json: the flag's value, unless an edited script has built another."""
    # A Trainer builds its AccumAdam from the subclass TrainerAccumAdam.
    built = [kind.__name__.removeprefix("Trainer") for kind in plugin.handler.state.optimizer_types]
    if all(get_optimizer_family(name) == get_optimizer_family(flag) for name in built):
        return flag
    return " and ".join(built)

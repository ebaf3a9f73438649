"""A worker of ``hf-decentral doctor --two-gpus``. Its arguments are a model and the names of runs."""

from __future__ import annotations

import copy
import gc
import math
import os
import signal
import statistics
import sys
import zlib
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from transformers import Trainer, TrainerCallback, TrainingArguments

from hf_decentral.script_patches.process_groups import patch_process_groups
from hf_decentral.sync.allreduce.reducer.wrapper import restore_torch_reducer
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.tools.bench.gpu_nodes import RUN_MARK, get_figures_path
from hf_decentral.tools.bench.models import build_model
from hf_decentral.tools.bench.settings import WorkloadSettings
from hf_decentral.tools.bench.two_gpus_report import JOBS, STOPS, Run
from hf_decentral.trainer.arguments import DecentralizedTrainingArguments
from hf_decentral.trainer.trainers import DecentralizedTrainer
from hf_decentral.utils.files import write_json

_STEPS = 12
_SAVED_STEP = 6
_STOPPED_STEP = 8
_OVERFLOW_STEP = 4
_BATCH_SIZE = 2
_TOKENS = (torch.arange(64)[:, None] + torch.arange(16)) % 32  # [rows, length]; counting is learnt quickly
_METHODS: dict[str, dict[str, Any]] = {
    "auto": {"method": "auto"},
    "gossip": {"topology": "aer", "optim": "accumadam"},
    # This stream sends factors and signs, as on a slow link.
    "stream": {"topology": "complete", "averaging": "stream(6, 2, 3)", "optim": "accumadam"},
}


class _Disturber(TrainerCallback):
    """Times the steps, and does to a run what its job and event name."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._overflow: Any = None
        self.times: list[float] = []

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if (self._run.job, args.process_index, state.global_step) == ("overflow", 1, _OVERFLOW_STEP):
            weight = next(kwargs["model"].parameters())
            self._overflow = weight.register_hook(lambda gradient: gradient + math.inf)

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.times.append(read_clock_after_device_sync(args.device))
        if self._overflow is not None:
            self._overflow.remove()
        if self._run.job == "reads" and args.process_index == 0:
            for tensor in kwargs["model"].state_dict().values():
                tensor.cpu()
        if self._run.event in STOPS and (args.process_index, state.global_step) == (1, _STOPPED_STEP):
            get_figures_path(Path(), self._run.name, 1).touch()
            os.kill(os.getpid(), signal.SIGKILL if self._run.event == "killed" else signal.SIGINT)


class _BaselineTrainer(Trainer):
    """The stock Trainer, whose All-Reduce overlaps with the backward pass in every release of torch."""

    def training_step(self, model: Any, *args: Any, **kwargs: Any) -> Any:
        restore_torch_reducer(model)
        return super().training_step(model, *args, **kwargs)


def _build_model(run: Run, model_name: str) -> Any:
    model: Any = build_model(WorkloadSettings(model=model_name))
    model.set_attn_implementation("eager")  # the fused backward is not deterministic
    if JOBS[run.job].library == "peft":
        from peft import LoraConfig, get_peft_model

        lora = LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear", fan_in_fan_out=True)
        model = get_peft_model(model, lora)
    if run.job == "lora_bf16":
        for weight in filter(lambda weight: weight.requires_grad, model.parameters()):
            weight.data = weight.data.bfloat16()
    return model


def _build_trainer(run: Run, model: Any) -> Any:
    job = JOBS[run.job]
    options: dict[str, Any] = {
        "output_dir": f"{run.job}-{run.method}",
        "max_steps": _STEPS,
        "per_device_train_batch_size": _BATCH_SIZE,
        "learning_rate": 3e-4,
        "save_strategy": "steps" if run.event in STOPS else "no",
        "save_steps": _SAVED_STEP if run.event == "killed" else _STEPS,  # Ctrl-C must save by itself
        "ddp_find_unused_parameters": False,
        "disable_tqdm": True,
        "report_to": "none",
        **copy.deepcopy(job.arguments),
    }
    rows: Any = [{"input_ids": row, "labels": row} for row in _TOKENS]
    if run.method == "stock":
        return _BaselineTrainer(model, TrainingArguments(**options), train_dataset=rows)
    options |= _METHODS.get(run.method, {"topology": "allreduce", "averaging": run.method})
    arguments = DecentralizedTrainingArguments(**options, hosts=job.hosts)
    return DecentralizedTrainer(model, arguments, train_dataset=rows)


@torch.no_grad()
def _read_loss_and_weights(model: Any) -> tuple[float, torch.Tensor]:
    """Return a model's loss and its full trained weights. Collective if it is sharded."""
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    unsharded = [weight.full_tensor() if hasattr(weight, "full_tensor") else weight for weight in trained]
    weights = torch.cat([weight.flatten().cpu() for weight in unsharded]).float()
    tokens = _TOKENS[:32:8].to(model.device)
    return float(model.eval()(input_ids=tokens, labels=tokens).loss), weights


def train(model_name: str, run_name: str) -> dict[str, Any]:
    """Do one run, and return this worker's figures. Collective."""
    run = Run.from_name(run_name)
    leftover = torch.cuda.memory_allocated()
    model = _build_model(run, model_name)
    first_loss, initial = _read_loss_and_weights(model)
    trainer = _build_trainer(run, model)
    disturber = _Disturber(run)
    trainer.add_callback(disturber)
    torch.cuda.reset_peak_memory_stats()
    trainer.train(resume_from_checkpoint=run.event == "resumed")
    peak = torch.cuda.max_memory_allocated() - leftover
    loss, weights = _read_loss_and_weights(trainer.model)
    distance = sent = None
    if dist.get_rank() == 0:
        torch.save(weights, f"{run.name}.pt")
        if (file := Path(f"{run.reference.name}.pt")).exists():
            reference = torch.load(file, weights_only=True)
            distance = float((weights - reference).norm() / (reference - initial).norm())
    dist.barrier()
    if run.method != "stock":
        sent = trainer.plugin.sent_bytes / len(disturber.times) / 2**20
        trainer.plugin.handler.close()
    return {
        "backend": dist.get_backend_config(),
        "steps": len(disturber.times),
        "first_loss": first_loss,
        "loss": loss,
        "distance": distance,
        "checksum": zlib.crc32(weights.numpy().tobytes()),
        "step_ms": 1000 * statistics.median(b - a for a, b in pairwise(disturber.times[-_SAVED_STEP:])),
        "peak_mib": peak / 2**20,
        "sent_mib": sent,
    }


def do_runs(names: Sequence[str], do_run: Callable[[str], dict[str, Any]]) -> None:
    """Connect the nodes, do the named runs, and write the figures of each into the working folder."""
    patch_process_groups()
    dist.init_process_group("nccl")
    # Allocate cuBLAS's workspaces, which would otherwise count towards the first run's memory.
    torch.nn.Linear(8, 8).cuda()(torch.ones(8, 8).cuda()).sum().backward()
    for name in names:
        sys.stderr.write(f"{RUN_MARK}{name}\n")
        gc.collect()
        write_json(get_figures_path(Path(), name, dist.get_rank()), do_run(name))
        dist.barrier()  # or a failure of the next run might be blamed on this one


def main() -> None:
    """Do the runs that the command line names."""
    do_runs(sys.argv[2:], partial(train, sys.argv[1]))


if __name__ == "__main__":
    main()

"""Train a LoRA adapter with TRL for length_gain.py, and record what this worker computes in each step.

    python length_job.py JOB.json

The file holds the fields of `Job`. This script imports nothing of hf_decentral.
"""

from __future__ import annotations

import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from datasets import Dataset, disable_progress_bars
from peft import LoraConfig
from torch import Tensor, nn
from transformers import TrainerCallback, set_seed
from trl import SFTConfig, SFTTrainer


class Job(NamedTuple):
    model: str
    train: list[list[int]]
    test: list[list[int]]
    arguments: dict[str, Any]  # of SFTConfig
    has_custom_loss: bool
    token_seconds: list[float]  # of sleep, by machine; without sleep, each machine gets one core
    pass_overhead: int  # in tokens
    first_machine: int
    records: str  # the folder for each machine's record


class CustomLossTrainer(SFTTrainer):
    """Has the stock loss, which the launcher cannot know, and so must not split."""

    def compute_loss(self, *args: Any, **kwargs: Any) -> Any:
        return super().compute_loss(*args, **kwargs)


class Recorder(TrainerCallback):
    """Times each training pass, and makes it sleep by the size of the tensor that the model receives.

    A pass's seconds are its sleep and its thread's processor time. So they include no collective's wait, and
    no time that ssh or an encoding thread takes from it. Only inner layers get hooks, since one on the model
    itself would make its loss unknown.
    """

    def __init__(self, model: Any, padding: int, token_seconds: float, pass_overhead: int) -> None:
        self.steps: list[dict[str, Any]] = []
        self._padding, self._token_seconds, self._pass_overhead = padding, token_seconds, pass_overhead
        self._passes: list[dict[str, Any]] = []
        self._began = self._slept = 0.0
        model.get_input_embeddings().register_forward_pre_hook(self._begin_pass)
        first_adapter = next(module for module in model.modules() if hasattr(module, "lora_A"))
        first_adapter.register_forward_hook(self._watch_backward)

    def _begin_pass(self, layer: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        if layer.training:
            self._began, self._slept, tokens = time.thread_time(), 0.0, inputs[0]
            checksum = int(tokens[tokens != self._padding].sum())
            self._passes.append({"samples": len(tokens), "tokens": tokens.numel(), "checksum": checksum})
            self._sleep_until(1 / 3)

    def _watch_backward(self, layer: nn.Module, inputs: object, output: Tensor) -> None:
        if output.requires_grad:
            output.register_hook(lambda _: self._sleep_until(1.0))

    def _sleep_until(self, share: float) -> None:
        """Sleep until the pass has lasted this share of its cost, and record its seconds so far."""
        current, computed = self._passes[-1], time.thread_time() - self._began
        cost = self._token_seconds * (current["tokens"] + self._pass_overhead)
        if (remaining := share * cost - computed - self._slept) > 0:
            time.sleep(remaining)
            self._slept += remaining
        current["seconds"] = computed + self._slept

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.steps.append({"end": time.monotonic(), "passes": self._passes})
        self._passes = []
        # Steps after the last log line would enter train_loss with the first worker's loss only.
        control.should_log |= state.global_step == state.max_steps


def pin_to_core(machine: int) -> None:
    """Keep all threads on one core, so that none encodes on the core of a machine that waits."""
    core = sorted(os.sched_getaffinity(0))[machine]
    for thread in Path("/proc/self/task").iterdir():
        with suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread.name), {core})


def create_trainer(job: Job) -> SFTTrainer:
    set_seed(0)
    arguments = SFTConfig(
        "out",
        learning_rate=2e-4,
        warmup_steps=3,
        per_device_eval_batch_size=1,
        logging_steps=5,
        save_strategy="no",
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        report_to="none",
        disable_tqdm=True,
        model_init_kwargs={"dtype": "float32"},
        **job.arguments,
    )
    return (CustomLossTrainer if job.has_custom_loss else SFTTrainer)(
        job.model,
        arguments,
        train_dataset=Dataset.from_dict({"input_ids": job.train}),
        eval_dataset=Dataset.from_dict({"input_ids": job.test}),
        peft_config=LoraConfig(r=16, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"),
    )


def main() -> None:
    job = Job(**json.loads(Path(sys.argv[1]).read_bytes()))
    machine = job.first_machine + int(os.environ.get("RANK", "0"))
    if not job.token_seconds[machine]:
        pin_to_core(machine)
    disable_progress_bars()
    trainer = create_trainer(job)
    padding = trainer.data_collator.pad_token_id
    recorder = Recorder(trainer.model, padding, job.token_seconds[machine], job.pass_overhead)
    trainer.add_callback(recorder)
    trainer.reads_trl_metrics = False  # or the callback would cost each step a round trip
    trainer.ignores_padding = True  # the hooks only time and sleep
    began = time.monotonic()
    metrics = trainer.train().metrics
    record = {"job_seconds": time.monotonic() - began, "steps": recorder.steps}
    record["metrics"] = metrics | trainer.evaluate()
    Path(job.records, f"{machine}.json").write_text(json.dumps(record))


if __name__ == "__main__":
    main()

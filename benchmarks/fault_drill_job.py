"""The drill's training: a stock Trainer script with a callback that reports each step to the drill."""

from __future__ import annotations

import json
import logging
import os
import sys
import time
import zlib
from multiprocessing.connection import Client
from pathlib import Path
from typing import Any

import psutil
import torch
import transformers

_VOCABULARY = 256
_CONTEXT = 16
_ROWS = 20_000
_HELD_OUT = 128


class StepReporterCallback(transformers.TrainerCallback, logging.Handler):
    """Reports each training step to the process that injects faults, and waits for its answer.

    The wait makes a fault hit its scheduled step however busy the machine is.
    """

    def __init__(self, folder: str, slot: int, sleep: float) -> None:
        logging.Handler.__init__(self)
        self._slot = slot
        self._sleep = sleep
        self._drill = Client(f"{folder}/socket") if os.environ.get("LOCAL_RANK", "0") == "0" else None

    def send_event(self, event: str, **details: Any) -> None:
        """Send an event to the fault-injecting process, and wait for its answer (local rank 0 only)."""
        if self._drill is not None:
            self._drill.send_bytes(json.dumps({"event": event, "slot": self._slot, **details}).encode())
            self._drill.recv_bytes()

    def emit(self, record: logging.LogRecord) -> None:
        """Forward a log record about an elastic event, such as a change of members, to the process that
        injects faults.
        """
        if hasattr(record, "event"):
            self.send_event(record.event, message=record.getMessage())

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Report the step and a checksum of the training state to the fault injector, then sleep to emulate
        compute time.
        """
        process = psutil.Process()
        usage = {"memory_bytes": process.memory_info().rss, "threads": process.num_threads()}
        usage["files"] = process.num_fds()
        moments = [t for held in kwargs["optimizer"].state.values() for t in held.values()]
        rates = torch.tensor(kwargs["lr_scheduler"].get_last_lr())
        total = compute_checksum([*kwargs["model"].parameters(), *moments, rates])
        self.send_event("step", step=state.global_step, checksum=total, usage=usage)
        time.sleep(self._sleep)


def compute_checksum(tensors: list[Any]) -> int:
    """Return a checksum that does not depend on the order of the tensors."""
    return sum(zlib.crc32(tensor.detach().numpy().tobytes()) for tensor in tensors)


def make_markov_dataset(count: int, seed: int) -> Any:
    """Return random token sequences in which each token has four possible successors, so the lowest possible
    loss is ln 4.
    """
    generator = torch.Generator().manual_seed(seed)
    strides = torch.randint(1, 5, (count, _CONTEXT), generator=generator)
    tokens = (torch.randint(_VOCABULARY, (count, 1), generator=generator) + strides.cumsum(1)) % _VOCABULARY
    return torch.utils.data.StackDataset(input_ids=tokens, labels=tokens)  # type: ignore[arg-type]


def main(folder: str, slot: int, drill: dict[str, Any]) -> None:
    """Train, evaluate and save a tiny GPT-2 with the stock Trainer, as one host of a fault-injection test."""
    library: Any = sys.modules["transformers"]
    reporter = StepReporterCallback(folder, slot, drill["sleep"])
    logger = logging.getLogger("hf_decentral.features.elastic")
    logger.setLevel(logging.DEBUG)  # the start of a run and of a transfer are events too
    logger.addHandler(reporter)
    library.set_seed(drill["seed"])
    config = library.GPT2Config(
        vocab_size=_VOCABULARY, n_positions=_CONTEXT, n_embd=drill["width"], n_layer=1, n_head=1,
        bos_token_id=0, eos_token_id=0,
    )  # fmt: skip
    restarts = drill["mode"] == "torchrun"
    output = Path(folder, "output")
    args = library.TrainingArguments(
        str(output), max_steps=drill["steps"], seed=drill["seed"], learning_rate=3e-3, use_cpu=True,
        per_device_train_batch_size=4, per_device_eval_batch_size=_HELD_OUT, disable_tqdm=True,
        save_strategy="steps" if restarts else "no", save_steps=10, save_total_limit=2,
        ddp_timeout=round(drill["comm_timeout"]) if restarts else 120, ddp_find_unused_parameters=False,
    )  # fmt: skip
    model = library.GPT2LMHeadModel(config)
    trainer = library.Trainer(model, args, train_dataset=make_markov_dataset(_ROWS, 0), callbacks=[reporter])
    trainer.train(resume_from_checkpoint=restarts and any(output.glob("checkpoint-*/trainer_state.json")))
    reporter.send_event("trained", step=trainer.state.global_step)
    loss = trainer.evaluate(make_markov_dataset(_HELD_OUT, 1))["eval_loss"]
    trainer.save_model()
    reporter.send_event(
        "finished", loss=loss, steps=trainer.state.global_step,
        checksum=compute_checksum(list(model.parameters())), publishes=trainer.is_world_process_zero(),
    )  # fmt: skip


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), json.loads(sys.argv[3]))

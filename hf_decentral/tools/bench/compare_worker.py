"""Run the first steps of a user's script under one method, and write a line of JSON for each.

    python -m hf_decentral.tools.bench.compare_worker FOLDER [-m] SCRIPT ARGS...

FOLDER has ``trial.json``, and gets the file ``RANK.jsonl``. After its last step a worker waits to be ended,
since its peers may still need its threads.
"""

from __future__ import annotations

import json
import os
import random
import runpy
import sys
import time
from collections import deque
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from hf_decentral import script_patches
from hf_decentral.errors import LaunchError
from hf_decentral.script_patches.deferred import call_after_import
from hf_decentral.script_patches.methods import Method, replace_method
from hf_decentral.tools.bench import variants
from hf_decentral.tools.bench.compare_methods import ComparedMethod, parse_method
from hf_decentral.tools.bench.harmless import make_script_harmless
from hf_decentral.utils.patching import AcceleratorLayer, install_wrappers, wraps_method


class StepRecorder:
    """Sees a step end where an optimizer steps after ``accelerator.backward()``.

    Args:
        steps: after so many, the script does not continue.
        machines: how many machines' samples this one must train on in a step.
    """

    def __init__(self, path: Path, method: ComparedMethod, steps: int, machines: int) -> None:
        self._file = path.open("w", encoding="utf-8", buffering=1)
        self._method = method
        self._last_step = steps
        self._machines = machines
        self._launcher = os.getppid()
        self._sent_before = _count_sent_bytes()
        self._steps = 0
        self._loss: Any = None
        self._unwritten: deque[tuple[dict[str, Any], Any, Any]] = deque()
        self._trainer: Any = None
        self._accelerator: Any = None
        self._has_hook = False
        self._was_synced = False

    def patch_libraries(self) -> None:
        """Patch each library once the script imports it."""
        random.seed(0)  # A script that sets no seed must still start from the same weights in each trial.
        call_after_import("numpy.random", lambda: sys.modules["numpy.random"].seed(0))
        call_after_import("torch", self._patch_torch)
        call_after_import("accelerate.accelerator", self._patch_accelerator)
        call_after_import("transformers.trainer", self._patch_trainer)

    def write(self, record: dict[str, Any]) -> None:
        """Append a line."""
        self._file.write(json.dumps(record) + "\n")

    def flush(self, waits: bool) -> None:
        """Write the steps whose losses have arrived, or else wait for all."""
        while self._unwritten:
            record, loss, copied = self._unwritten[0]
            if copied and waits:
                copied.synchronize()
            if copied and not copied.query():
                return
            self.write(record | {"loss": float(loss)})
            self._unwritten.popleft()

    def _patch_torch(self) -> None:
        import torch
        from torch.optim.optimizer import register_optimizer_step_post_hook

        torch.default_generator.manual_seed(0)
        torch.cuda.manual_seed_all(0)
        register_optimizer_step_post_hook(self._end_step)
        if self._method.hook:
            replace_method(torch.nn.parallel.DistributedDataParallel, "__init__", self._build_ddp_with_hook)

    def _build_ddp_with_hook(
        self, original: Method, ddp: Any, module: Any, *args: Any, **kwargs: Any
    ) -> None:
        from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook

        if self._method.rank and next(module.parameters()).is_cpu:
            kwargs["bucket_cap_mb"] = variants.POWERSGD_CPU_BUCKET_MB
        original(ddp, module, *args, **kwargs)
        if self._method.rank:
            variants.register_powersgd(ddp, self._method.rank)
        else:
            variants.register_torch_hook(ddp, partial(bf16_compress_hook, ddp.process_group))
        ddp.register_comm_hook = lambda *_, **__: None  # it replaces the script's own hook
        self._has_hook = True

    def _patch_accelerator(self) -> None:
        def initialize(original: Method, accelerator: Any, *args: Any, **kwargs: Any) -> None:
            original(accelerator, *args, **kwargs)
            self._accelerator = accelerator
            install_wrappers(accelerator, self._backward)

        replace_method(sys.modules["accelerate.accelerator"].Accelerator, "__init__", initialize)

    def _patch_trainer(self) -> None:
        def initialize(
            original: Method, trainer: Any, model: Any = None, args: Any = None, *more: Any, **kwargs: Any
        ) -> None:
            if args is not None and self._machines > 1:
                args.gradient_accumulation_steps *= self._machines
                if deepspeed := getattr(args, "hf_deepspeed_config", None):
                    deepspeed.config["gradient_accumulation_steps"] = args.gradient_accumulation_steps
                    deepspeed.config["train_batch_size"] = "auto"
            original(trainer, model, args, *more, **kwargs)
            self._trainer = trainer

        replace_method(sys.modules["transformers.trainer"].Trainer, "__init__", initialize)

    @wraps_method(AcceleratorLayer.TRIAL, "backward")
    def _backward(self, original: Method, loss: Any, **kwargs: Any) -> None:
        if self._method.hook and not self._has_hook:
            raise LaunchError(
                "this hook needs DDP, and the script's model is not wrapped in it",
                "FSDP and DeepSpeed average the gradients themselves",
                "leave this method out of --methods",
            )
        if self._was_synced and self._accelerator.optimizer_step_was_skipped:  # by fp16's GradScaler
            self._end_step()
        self._was_synced = self._accelerator.sync_gradients
        share = loss.detach().float().mean()
        if self._trainer is None:  # A Trainer has divided it already.
            share = share / self._accelerator.gradient_accumulation_steps
        self._loss = share if self._loss is None else self._loss + share
        original(loss, **kwargs)

    def _end_step(self, *_: Any) -> None:
        import torch

        if self._loss is None:
            return
        self._steps += 1
        if self._steps == 1:
            total = self._trainer.state.max_steps if self._trainer else None
            self.write({"is_trainer": self._trainer is not None, "total_steps": total})
        # Waiting for a GPU's loss would keep the host from running ahead, and slow the step.
        loss = self._loss.to("cpu", non_blocking=self._loss.is_cuda)
        is_on_gpu = self._loss.is_cuda
        self._loss = None
        sent = (count - self._sent_before.get(name, 0) for name, count in _count_sent_bytes().items())
        record = {
            "time": time.perf_counter(),
            "sent_bytes": max(sent, default=0),  # A bridge or a bond counts them twice.
            "gpu_bytes": torch.cuda.max_memory_allocated() if is_on_gpu else 0,
            "choice": self._read_choice(),
        }
        copied = torch.cuda.current_stream().record_event() if is_on_gpu else None
        self._unwritten.append((record, loss, copied))

        # A loop on one machine cannot enlarge its batch, so several of its steps count as one.
        is_last = self._steps >= self._last_step * (1 if self._trainer else self._machines)
        self.flush(waits=is_last)
        if is_last:
            self.write({"has_ended": True})
            while os.getppid() == self._launcher:
                time.sleep(0.2)
            os._exit(0)

    def _read_choice(self) -> str:
        """Return the format or the gossip that the run has chosen by itself, if any."""
        if not self._method.settings:
            return ""
        from hf_decentral.plugin.plugin import _PLUGIN
        from hf_decentral.sync.gossip.averaging import is_stream

        plugin = getattr(self._accelerator, _PLUGIN, None)
        choice = plugin and plugin.handler.state.choice
        if not choice:
            return ""
        if is_stream(choice.averaging):
            return "streamed gossip"
        return str(choice.averaging) if choice.topology == "allreduce" else f"{choice.averaging} gossip"


def _count_sent_bytes() -> dict[str, int]:
    counters = psutil.net_io_counters(pernic=True)
    return {name: counter.bytes_sent for name, counter in counters.items() if name != "lo"}


def _run_unpatched(words: list[str]) -> None:
    if words[0] == "-m":
        sys.argv = words[1:]
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    else:
        script_patches.execute_as_main(Path(words[0]), words[1:])


def main() -> None:
    """Run the trial that the command line names."""
    folder = Path(sys.argv[1])
    words = sys.argv[2:]
    trial = json.loads((folder / "trial.json").read_bytes())
    method = parse_method(trial["method"])
    path = folder / f"{os.environ.get('RANK', '0')}.jsonl"
    make_script_harmless(folder / "output")
    recorder = StepRecorder(path, method, trial["steps"], trial["machines"])
    recorder.patch_libraries()
    try:
        if method.settings:
            script_patches.main(words)
        else:
            _run_unpatched(words)
    except BaseException as error:
        if not isinstance(error, SystemExit) or error.code:
            cause = error.__context__ if isinstance(error, SystemExit) else error
            if cause is not None:
                recorder.write({"error": f"{type(cause).__name__}: {cause}".strip().partition("\n")[0]})
            raise
    recorder.flush(waits=True)
    recorder.write({"has_ended": True})


if __name__ == "__main__":
    main()

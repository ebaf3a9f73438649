"""Compare a Trainer's peak GPU memory in `int4` with the stock job's, and count the bytes over the bus.

python -m tests.virtual_gpu torchrun --standalone --nproc-per-node 2 \\
    tests/virtual_gpu/trainer_memory.py OUTPUT_FOLDER 1:4 2:4 1:256 2:256

A case gives the passes of a step and the tokens of a pass. Each trains a float32 Llama, saves and resumes, on
a GPU that just holds the stock job. The Triton kernels run in the interpreter.
"""

import gc
import os
import sys
from contextlib import contextmanager
from unittest.mock import patch

import torch
import torch.distributed as dist
from transformers import LlamaConfig, LlamaForCausalLM, PrinterCallback, Trainer, TrainingArguments

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.sync.codecs.gradients import fused
from tests.sync.codecs.triton_tools import speed_up_interpreter
from tests.virtual_gpu.libraries import StepLog, connect
from tests.virtual_gpu.placement import BusCounter

SIZES = {"hidden_size": 64, "intermediate_size": 256, "vocab_size": 256, "num_hidden_layers": 3}


@contextmanager
def interpret_triton():
    """Run the kernels on the virtual GPU's memory, where it lies."""
    os.environ["TRITON_INTERPRET"] = "1"
    del sys.modules["triton"]
    from triton.runtime.interpreter import GridExecutor

    speed_up_interpreter()
    with (
        patch.object(GridExecutor, "_init_args_hst", lambda _, args, kwargs: (args, kwargs)),
        patch.object(GridExecutor, "_restore_args_dev", lambda *_: None),
    ):
        yield


class BusLog(StepLog):
    """Also keeps the bytes that each step copies between the host and the GPU."""

    def __init__(self):
        super().__init__()
        self.copied = []

    def on_step_begin(self, *args, **kwargs):
        self._bus = BusCounter().__enter__()

    def on_step_end(self, *args, **kwargs):
        self._bus.__exit__(None, None, None)
        self.copied.append(sum(self._bus.nbytes))
        super().on_step_end(*args, **kwargs)


def train(passes, tokens, resumes, card=None):
    """Return the bytes for each parameter at a run's peak, and those over the bus in its last step.

    Without a `card` of so many bytes for each parameter, it runs the stock job.
    """
    is_stock = card is None
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    log = BusLog()
    folder = f"{sys.argv[1]}/{is_stock}"
    options = {
        "max_steps": 5, "save_steps": 1, "per_device_train_batch_size": 1,
        "gradient_accumulation_steps": passes, "optim": "adamw_torch_fused", "disable_tqdm": True,
        "ddp_find_unused_parameters": False, "ddp_bucket_cap_mb": 0.05, "report_to": "none",
    }  # fmt: skip
    if is_stock:
        kind, args = Trainer, TrainingArguments(folder, **options)
    else:
        options |= {"averaging": "int4", "hosts": "1,1", "balance": "equal"}
        kind, args = DecentralizedTrainer, DecentralizedTrainingArguments(folder, **options)
    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(**SIZES, num_attention_heads=1, tie_word_embeddings=False))
    rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(64, (64, tokens))]
    trainer = kind(model, args, train_dataset=rows, callbacks=[log])
    trainer.remove_callback(PrinterCallback)

    def read_spare_bytes(device, margin):  # The log resets the peak in each step.
        return max(0, (1 - margin) * card * model.num_parameters() - max(log.peaks))

    with patch("hf_decentral.sync.allreduce.mean.read_spare_gpu_bytes", read_spare_bytes):
        trainer.train(f"{folder}/checkpoint-1" if resumes else None)
    trainer.accelerator.free_memory()
    return max(log.peaks) / model.num_parameters(), log.copied[-1] / model.num_parameters()


# As in a large model, a bucket and a chunk are a small part of all gradients.
@patch("hf_decentral.sync.codecs.gradients.tiles.SMALLEST_CHUNK", 1 << 15)
@patch("hf_decentral.sync.allreduce.small_models._JOINED_SIZES", {})
def compare(passes, tokens):
    for resumes in False, True:
        stock, _ = train(passes, tokens, resumes)
        peak, copied = train(passes, tokens, resumes, card=stock)
        if dist.get_rank() == 0:
            run = f"{passes} x {tokens} tokens, {'resumed' if resumes else 'new'}"
            print(f"{run}: DDP {stock:.1f} bytes, int4 {peak:.1f}, over the bus {copied:.3f}", flush=True)
        # The residuals would be 4 bytes. What remains are the samples, and the gradients' addresses.
        assert peak <= stock and copied < 0.05 and not fused.failures, (peak, stock, copied)
    smaller_card = peak - 1
    peak, copied = train(passes, tokens, resumes=False, card=smaller_card)
    assert peak <= smaller_card and copied > 3, (
        "a job that fits only with offloaded residuals must keep them so"
    )


if __name__ == "__main__":
    connect()
    with interpret_triton():
        for case in sys.argv[2:]:
            compare(*map(int, case.split(":")))

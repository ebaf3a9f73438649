"""Compare a Trainer's peak GPU memory with that under stock DDP, in bytes a parameter.

    python -m tests.virtual_gpu torchrun --standalone --nproc-per-node 2 benchmarks/peak_memory.py

On real GPUs, begin with torchrun. Each process counts as a host. A run trains a float32 Llama with fused
AdamW, saves after step 4, changes from int4 to another format after step 5, and ends after step 6. A second
run resumes from that checkpoint. Few tokens are the hardest case, since freed activations leave no room.

With --checkpoints and 4 or 8 processes, it compares the disk and the host memory of two nodes instead.
"""

from __future__ import annotations

import argparse
import gc
import tempfile
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from accelerate import PartialState
from torch.optim.optimizer import register_optimizer_step_post_hook
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    PrinterCallback,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.features.auto.formats import FormatChooser, Gradients


class GradientReader(TrainerCallback):
    """Stands for a script's own code that sees the gradients, which then are no views of DDP's buckets."""

    def on_pre_optimizer_step(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing."""


def build_trainer(flags: argparse.Namespace, folder: str, passes: int, is_stock: bool) -> Any:
    """Return a Trainer that accumulates the gradients of ``passes`` rows."""
    torch.manual_seed(0)
    sizes = {"hidden_size": flags.width, "intermediate_size": 3 * flags.width, "vocab_size": 8 * flags.width}
    sizes |= {"num_hidden_layers": flags.layers, "num_attention_heads": 2, "tie_word_embeddings": True}
    model = LlamaForCausalLM(LlamaConfig.from_dict(sizes))
    rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(64, (256, flags.tokens))]
    common: dict[str, Any] = {
        "max_steps": 6, "save_steps": 4, "per_device_train_batch_size": 1, "optim": "adamw_torch_fused",
        "gradient_accumulation_steps": passes, "ddp_find_unused_parameters": False, "disable_tqdm": True,
        "report_to": "none",
    }  # fmt: skip
    if is_stock:
        return Trainer(model, TrainingArguments(folder, **common), train_dataset=rows)
    hosts = ",".join("1" * dist.get_world_size())
    args = DecentralizedTrainingArguments(folder, averaging="auto", hosts=hosts, balance="equal", **common)
    return DecentralizedTrainer(
        model, args, train_dataset=rows, callbacks=[GradientReader()] * flags.no_views
    )


def measure_peak(trainer: Any, checkpoint: str | None) -> float:
    """Train, and return the most bytes a parameter that any process had allocated."""
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    numel, peaks = trainer.model.num_parameters(), []
    others = torch.cuda.memory_allocated() - 4 * numel  # what earlier runs have left
    trainer.remove_callback(PrinterCallback)
    with register_optimizer_step_post_hook(
        lambda *_: peaks.append(torch.cuda.max_memory_allocated())
    ) as hook:
        hook.hooks_dict_ref().move_to_end(hook.id, last=False)  # a virtual GPU's own hook resets the peak
        trainer.train(checkpoint)
    peak = torch.tensor(max(*peaks, torch.cuda.max_memory_allocated()) - others, device=trainer.args.device)
    dist.all_reduce(peak, dist.ReduceOp.MAX)
    trainer.accelerator.free_memory()
    return float(peak / numel)


def measure_both_runs(flags: argparse.Namespace, passes: int, is_stock: bool) -> list[float]:
    """Return the peaks of a new run and of a resumed one."""
    with tempfile.TemporaryDirectory() as own:
        store = dist.distributed_c10d._get_default_store()
        folder = store.compare_set(f"folder {passes} {is_stock}", "", own).decode()  # the first to ask
        starts = None, f"{folder}/checkpoint-4"
        return [measure_peak(build_trainer(flags, folder, passes, is_stock), start) for start in starts]


def begin_in_int4(chooser: FormatChooser) -> None:
    chooser.needs_first_format = False
    chooser._mean.try_format("int4")


def main() -> None:
    """Print a line for each run."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--width", type=int, default=192)
    parser.add_argument("--layers", type=int, default=6)
    parser.add_argument("--tokens", type=int, default=32, help="of a pass")
    parser.add_argument("--passes", type=int, nargs="+", default=[1, 2], help="of a step")
    parser.add_argument("--then", default="int8", help="the format that auto is made to choose")
    parser.add_argument("--no-views", action="store_true", help="as in a loop of your own")
    parser.add_argument("--checkpoints", choices=("ddp", "fsdp2", "zero2", "zero3"), help="the library")
    flags = parser.parse_args()
    if flags.checkpoints:
        import checkpoint_cost

        checkpoint_cost.print_table(flags)
        return
    say = PartialState().print
    for passes in flags.passes:
        with (
            patch.object(FormatChooser, "choose_first_format", begin_in_int4),
            patch.object(Gradients, "list_candidates", lambda own, _: [own.describe(flags.then)]),
        ):
            peaks = [measure_both_runs(flags, passes, is_stock) for is_stock in (True, False)]
        for run, stock, ours in zip(("new", "resumed"), *peaks, strict=True):
            say(f"accumulation {passes}, {run}: DDP {stock:.2f}, here {ours:.2f}, {ours - stock:+.2f}")


if __name__ == "__main__":
    main()

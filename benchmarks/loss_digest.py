"""Print a digest of the losses and weights of fixed short runs, to show that a refactoring changes no bit.

    torchrun --standalone --nproc-per-node 2 benchmarks/loss_digest.py

Run it before and after the change on one machine, and compare the lines. It uses only public names, so it
also runs on an earlier commit through PYTHONPATH.
"""

from __future__ import annotations

import hashlib
import tempfile

import torch
from transformers import GPT2Config, GPT2LMHeadModel, PrinterCallback

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments

RUNS = (
    ("ring", "plain"),
    ("ring", "int4"),
    ("allreduce", "int4"),
    ("allreduce", "int1"),
    ("then(ring, 4, allreduce)", "int4"),
    ("complete", "stream(3, 2)"),
    ("complete", "stream(6, 2, 2)"),
)


def train(topology: str, averaging: str, folder: str) -> DecentralizedTrainer:
    """Train a one-layer GPT-2 for 12 steps; it is wide enough for ``int1`` to use one bit."""
    torch.manual_seed(0)
    rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(64, (48, 8))]
    sizes = {"vocab_size": 64, "n_positions": 8, "n_embd": 128, "n_layer": 1, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config.from_dict({**sizes, "bos_token_id": 0, "eos_token_id": 0}))
    model.loss_type = "ForCausalLM"
    args = DecentralizedTrainingArguments(
        folder, topology=topology, averaging=averaging, hosts="1,1", optim="accumadamw", learning_rate=1e-3,
        max_steps=12, per_device_train_batch_size=2, logging_steps=1, save_strategy="no", use_cpu=True,
        disable_tqdm=True, report_to="none", look_ahead=0,
    )  # fmt: skip
    trainer = DecentralizedTrainer(model, args, train_dataset=rows)
    trainer.remove_callback(PrinterCallback)
    trainer.train()
    return trainer


def main() -> None:
    """Print a line for each run."""
    for topology, averaging in RUNS:
        with tempfile.TemporaryDirectory() as folder:
            trainer = train(topology, averaging, folder)
        losses = [line["loss"] for line in trainer.state.log_history if "loss" in line]
        weights = torch.nn.utils.parameters_to_vector(trainer.model.parameters()).detach()
        digest = hashlib.sha256(repr(losses).encode() + weights.numpy().tobytes()).hexdigest()[:16]
        if trainer.is_world_process_zero():
            print(f"{topology:26} {averaging:15} last loss {losses[-1]:.6f}  digest {digest}")


if __name__ == "__main__":
    main()

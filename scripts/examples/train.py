"""An ordinary Trainer script: a tiny GPT-2 learns to reverse numbers, offline and in seconds on a CPU.

    python scripts/examples/train.py --output_dir runs/first
    accelerate launch --config_file accelerate_configs/decentralized_aer.yaml \\
        scripts/examples/train.py --optim accumadam --output_dir runs/accumadam

It imports nothing of hf_decentral and takes the flags of TrainingArguments. Started again with the same
--output_dir, it resumes from the last checkpoint.
"""

import os

import torch
from transformers import GPT2Config, GPT2LMHeadModel, HfArgumentParser, Trainer, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

DIGITS = 8
EQUALS_TOKEN = 10
IGNORED_LABEL = -100


def make_rows(count: int, seed: int) -> list[dict[str, torch.Tensor]]:
    """Return samples such as 31415926=62951413. The loss counts only what follows the equals sign."""
    digits = torch.randint(10, (count, DIGITS), generator=torch.Generator().manual_seed(seed))
    tokens = torch.cat([digits, torch.full((count, 1), EQUALS_TOKEN), digits.flip(1)], dim=1)
    labels = tokens.clone()
    labels[:, : DIGITS + 1] = IGNORED_LABEL
    return [{"input_ids": row, "labels": target} for row, target in zip(tokens, labels, strict=True)]


def main() -> None:
    parser = HfArgumentParser(TrainingArguments)
    parser.set_defaults(
        output_dir="runs/first",
        max_steps=150,
        learning_rate=2e-3,
        warmup_steps=10,
        per_device_train_batch_size=16,
        logging_steps=50,
        save_steps=50,
        dataloader_pin_memory=torch.cuda.is_available(),
    )
    (args,) = parser.parse_args_into_dataclasses()
    set_seed(args.seed)
    config = GPT2Config(
        vocab_size=11, n_positions=32, n_embd=64, n_layer=2, n_head=4, bos_token_id=None, eos_token_id=None
    )
    model = GPT2LMHeadModel(config)
    model.loss_type = "ForCausalLM"
    trainer = Trainer(model, args, train_dataset=make_rows(8192, seed=0), eval_dataset=make_rows(256, seed=1))
    last_checkpoint = get_last_checkpoint(args.output_dir) if os.path.isdir(args.output_dir) else None
    trainer.train(resume_from_checkpoint=args.resume_from_checkpoint or last_checkpoint)
    loss = trainer.evaluate()["eval_loss"]
    trainer.save_model()
    if trainer.is_world_process_zero():
        print(f"Validation loss {loss:.3f} (guessing: 2.303). The model is in {args.output_dir}.")


if __name__ == "__main__":
    main()

"""An ordinary LoRA script: fine-tune a pretrained language model on a text file. It needs `pip install peft`.

    python lora.py --train_file text.txt --output_dir runs/lora
    hf-decentral launch --setup --ssh HOST lora.py --train_file text.txt --output_dir runs/lora

It imports nothing of hf_decentral and takes the flags of TrainingArguments. Started again with the same
--output_dir, it resumes from the last checkpoint.
"""

import os
from dataclasses import dataclass, field
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    HfArgumentParser,
    Trainer,
    TrainingArguments,
    set_seed,
)
from transformers.trainer_utils import get_last_checkpoint

HELD_OUT = 16  # rows


@dataclass
class Arguments:
    train_file: str = field(metadata={"help": "plain text in UTF-8"})
    model: str = field(default="distilbert/distilgpt2", metadata={"help": "a name on the Hub, or a folder"})
    lora_rank: int = 8
    block_size: int = field(default=64, metadata={"help": "tokens in a row"})
    disable_dropout: bool = False


def load_rows(own: Arguments) -> list[dict[str, torch.Tensor]]:
    """Return the text as rows of equally many tokens."""
    text = Path(own.train_file).read_text(encoding="utf-8-sig")
    tokens = torch.tensor(AutoTokenizer.from_pretrained(own.model)(text, verbose=False)["input_ids"])
    if len(tokens) < (needed := 2 * HELD_OUT * own.block_size):
        raise SystemExit(f"{own.train_file} has {len(tokens)} tokens. Give a text of at least {needed}.")
    return [{"input_ids": row, "labels": row} for row in tokens.unfold(0, own.block_size, own.block_size)]


def main() -> None:
    parser = HfArgumentParser((Arguments, TrainingArguments))
    parser.set_defaults(
        output_dir="runs/lora",
        max_steps=60,
        learning_rate=1e-3,
        per_device_train_batch_size=4,
        logging_steps=20,
        dataloader_pin_memory=torch.cuda.is_available(),
    )
    own, args = parser.parse_args_into_dataclasses()
    set_seed(args.seed)
    rows = load_rows(own)
    base = AutoModelForCausalLM.from_pretrained(own.model)
    base.loss_type = "ForCausalLM"
    is_transposed = base.config.model_type == "gpt2"
    config = LoraConfig(
        task_type="CAUSAL_LM", r=own.lora_rank, target_modules="all-linear", fan_in_fan_out=is_transposed
    )
    model = get_peft_model(base, config)
    for module in model.modules():
        if own.disable_dropout and isinstance(module, torch.nn.Dropout):
            module.p = 0.0
    trainer = Trainer(model, args, train_dataset=rows[HELD_OUT:], eval_dataset=rows[:HELD_OUT])
    last = get_last_checkpoint(args.output_dir) if os.path.isdir(args.output_dir) else None
    trainer.train(resume_from_checkpoint=args.resume_from_checkpoint or last)
    loss = trainer.evaluate()["eval_loss"]
    trainer.save_model()
    if trainer.is_world_process_zero():
        print(f"Validation loss {loss:.3f}. The adapter is in {args.output_dir}.")


if __name__ == "__main__":
    main()

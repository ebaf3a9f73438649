"""Train DoRA without a task type on single samples, rotate checkpoints, and save the model beside them.

Source: huggingface/peft, examples/dora_finetuning/dora_finetuning.py
"""

import argparse

from datasets import load_dataset
from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    Trainer,
    TrainingArguments,
)

from tests.clients.probe import SMALL, watch


def main(output_dir):
    tokenizer = AutoTokenizer.from_pretrained("models/llama")
    tokenizer.pad_token = tokenizer.eos_token
    model = AutoModelForCausalLM.from_pretrained("models/llama")
    model = get_peft_model(model, LoraConfig(use_dora=True, target_modules=["v_proj", "down_proj"]))
    data = load_dataset("json", data_dir="data")
    data = data.map(
        lambda batch: tokenizer(batch["text"], padding="max_length", max_length=12),
        batched=True,
        remove_columns=data["train"].column_names,
    )

    args = TrainingArguments(
        output_dir,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=16,
        num_train_epochs=1,
        weight_decay=0.01,
        save_steps=1,
        save_total_limit=2,
        **SMALL,
    )
    collator = DataCollatorForLanguageModeling(tokenizer, mlm=False)
    trainer = Trainer(model, args, collator, data["train"], data["test"])
    with watch(trainer):
        trainer.train()
    model.save_pretrained(output_dir)
    tokenizer.save_pretrained(output_dir)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--output_dir", default="out")
    main(parser.parse_args().output_dir)

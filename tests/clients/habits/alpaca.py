"""Divide the accumulation by WORLD_SIZE, shuffle without a seed, and train LoRA on an 8-bit model.

The source also replaces ``state_dict``, which is left out here.

Source: tloen/alpaca-lora, finetune.py
"""

import os

import torch
from datasets import load_dataset
from peft import LoraConfig, get_peft_model, prepare_model_for_kbit_training
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    BitsAndBytesConfig,
    DataCollatorForSeq2Seq,
    Trainer,
    TrainingArguments,
)

from tests.clients.probe import SMALL, watch


def encode(sample):
    text = f"{sample['text']} {sample['answer']} {tokenizer.eos_token}"
    return tokenizer(text, text_target=text)


workers = int(os.getenv("WORLD_SIZE", "1"))
tokenizer = AutoTokenizer.from_pretrained("models/llama", padding_side="left")
model = AutoModelForCausalLM.from_pretrained(
    "models/llama", quantization_config=BitsAndBytesConfig(load_in_8bit=True)
)
model = get_peft_model(prepare_model_for_kbit_training(model), LoraConfig(task_type="CAUSAL_LM"))
data = load_dataset("json", data_dir="data", split="train")
data = data.train_test_split(8, seed=1).shuffle().map(encode)

args = TrainingArguments(
    "out",
    per_device_train_batch_size=4,
    gradient_accumulation_steps=4 // workers,
    ddp_find_unused_parameters=False if workers > 1 else None,
    num_train_epochs=2,
    eval_strategy="steps",
    eval_steps=2,
    save_steps=2,
    save_total_limit=3,
    load_best_model_at_end=True,
    **SMALL,
)
trainer = Trainer(
    model, args, DataCollatorForSeq2Seq(tokenizer, pad_to_multiple_of=8), data["train"], data["test"]
)
model.config.use_cache = False
model = torch.compile(model)  # too late for the Trainer, which keeps the original
with watch(trainer):
    trainer.train()
model.save_pretrained("out")

"""Leave a trainable layer unused under gradient checkpointing, like a vision tower beside text."""

import torch
from datasets import load_dataset
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    Trainer,
    TrainingArguments,
)

from tests.clients.probe import SMALL, watch

model = AutoModelForCausalLM.from_pretrained("models/llama")
model.vision_tower = torch.nn.Linear(8, 8)
tokenizer = AutoTokenizer.from_pretrained("models/llama")
data = load_dataset("json", data_dir="data", split="train")
data = data.map(lambda batch: tokenizer(batch["text"]), batched=True)

args = TrainingArguments(
    "out",
    per_device_train_batch_size=2,
    gradient_accumulation_steps=4,
    max_steps=6,
    gradient_checkpointing=True,
    **SMALL,
)
collator = DataCollatorForLanguageModeling(tokenizer, mlm=False)
trainer = Trainer(model, args, collator, data)
with watch(trainer):
    trainer.train()

"""Train only the head, until a callback unfreezes the rest."""

import torch
from datasets import load_dataset
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

from tests.clients.probe import SMALL, watch


class Unfreeze(TrainerCallback):
    def on_step_end(self, args, state, control, model, **kwargs):
        if state.global_step == 2:
            model.requires_grad_(True)


model = AutoModelForCausalLM.from_pretrained("models/llama")
model.model.requires_grad_(False)
optimizer = torch.optim.AdamW(model.parameters(), SMALL["learning_rate"], eps=SMALL["adam_epsilon"])
tokenizer = AutoTokenizer.from_pretrained("models/llama")
data = load_dataset("json", data_dir="data", split="train")
data = data.map(lambda batch: tokenizer(batch["text"]), batched=True)

args = TrainingArguments(
    "out", per_device_train_batch_size=2, gradient_accumulation_steps=4, max_steps=6, **SMALL
)
collator = DataCollatorForLanguageModeling(tokenizer, mlm=False)
trainer = Trainer(model, args, collator, data, callbacks=[Unfreeze()], optimizers=(optimizer, None))
with watch(trainer):
    trainer.train()

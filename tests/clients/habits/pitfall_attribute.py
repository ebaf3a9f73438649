"""Read an attribute of the model that ``compute_loss`` receives."""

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


class CustomTrainer(Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        labels = inputs.pop("labels")[:, 1:].flatten()
        logits = model(**inputs).logits[:, :-1].reshape(-1, model.config.vocab_size)
        return torch.nn.functional.cross_entropy(logits, labels)


model = AutoModelForCausalLM.from_pretrained("models/llama")
tokenizer = AutoTokenizer.from_pretrained("models/llama")
data = load_dataset("json", data_dir="data", split="train")
data = data.map(lambda batch: tokenizer(batch["text"]), batched=True)

args = TrainingArguments(
    "out", per_device_train_batch_size=2, gradient_accumulation_steps=4, max_steps=6, **SMALL
)
collator = DataCollatorForLanguageModeling(tokenizer, mlm=False)
trainer = CustomTrainer(model, args, collator, data)
with watch(trainer):
    trainer.train()

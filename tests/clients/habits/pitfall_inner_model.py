"""Compute the loss with ``self.model``, which bypasses DDP's wrapper."""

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
        return self.model(**inputs).loss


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

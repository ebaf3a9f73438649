"""Split the data without a seed."""

from datasets import load_dataset
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    Trainer,
    TrainingArguments,
)

from tests.clients.probe import SMALL, record, watch

model = AutoModelForCausalLM.from_pretrained("models/llama")
tokenizer = AutoTokenizer.from_pretrained("models/llama")
data = load_dataset("json", data_dir="data", split="train").train_test_split(test_size=0.1)
data = data.map(lambda batch: tokenizer(batch["text"]), batched=True)

args = TrainingArguments(
    "out", per_device_train_batch_size=2, gradient_accumulation_steps=4, max_steps=6, **SMALL
)
collator = DataCollatorForLanguageModeling(tokenizer, mlm=False)
trainer = Trainer(model, args, collator, data["train"], data["test"])
with watch(trainer):
    trainer.train()
record(metrics=trainer.evaluate())

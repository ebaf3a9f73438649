"""Seed everything, tokenize in several processes, and train a token classifier without evaluation.

Source: yacinebouaouni/PII-Data-Detection-Transformers, notebooks/deberta-training.ipynb
"""

from datasets import Dataset
from transformers import (
    AutoModelForTokenClassification,
    AutoTokenizer,
    DataCollatorForTokenClassification,
    Trainer,
    TrainingArguments,
    set_seed,
)

from tests.clients.probe import SMALL, watch


def encode(sample, tokenizer, tags):
    return {**tokenizer(sample["text"]), "labels": [tags.index(word[-1]) for word in sample["text"].split()]}


set_seed(7)
tokenizer = AutoTokenizer.from_pretrained("models/deberta")
data = Dataset.from_json("data/train.jsonl").shuffle(seed=7)
tags = sorted({word[-1] for text in data["text"] for word in text.split()})
data = data.map(encode, fn_kwargs={"tokenizer": tokenizer, "tags": tags}, num_proc=2)
model = AutoModelForTokenClassification.from_pretrained("models/deberta", id2label=dict(enumerate(tags)))

args = TrainingArguments(
    "out",
    per_device_train_batch_size=4,
    num_train_epochs=2,
    save_strategy="epoch",
    save_total_limit=1,
    lr_scheduler_type="cosine",
    weight_decay=0.01,
    seed=7,
    **SMALL,
)
trainer = Trainer(model, args, DataCollatorForTokenClassification(tokenizer, pad_to_multiple_of=16), data)
with watch(trainer):
    trainer.train()
trainer.save_model("final")
tokenizer.save_pretrained("final")

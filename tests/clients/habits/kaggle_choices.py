"""Sample a table without a seed, freeze the lower layers, save, and predict with a second Trainer.

Source: hmzhan/llm-science-exam, src/train_model.py
"""

import pandas as pd
import torch
from datasets import Dataset
from transformers import AutoModelForMultipleChoice, AutoTokenizer, Trainer, TrainingArguments

from tests.clients.probe import SMALL, compute_accuracy, record, watch


def encode(sample):
    return {**tokenizer([sample["text"]] * 2, [sample["wrong"], sample["answer"]]), "label": 1}


def collate(samples):
    labels = torch.tensor([sample.pop("label") for sample in samples])
    padded = tokenizer.pad(
        {"input_ids": [ids for sample in samples for ids in sample["input_ids"]]}, return_tensors="pt"
    )
    return {name: tensor.unflatten(0, (-1, 2)) for name, tensor in padded.items()} | {"labels": labels}


tokenizer = AutoTokenizer.from_pretrained("models/deberta")
train = Dataset.from_pandas(pd.read_json("data/train.jsonl", lines=True).sample(32)).map(encode)
test = Dataset.from_json("data/test.jsonl").map(encode)
model = AutoModelForMultipleChoice.from_pretrained("models/deberta")
model.deberta.embeddings.requires_grad_(False)
model.deberta.encoder.layer[0].requires_grad_(False)

args = TrainingArguments(
    "out",
    per_device_train_batch_size=1,
    per_device_eval_batch_size=2,
    gradient_accumulation_steps=8,
    num_train_epochs=1,
    eval_strategy="steps",
    eval_steps=2,
    save_steps=2,
    metric_for_best_model="accuracy",
    lr_scheduler_type="cosine",
    **SMALL,
)
trainer = Trainer(model, args, collate, train, test, tokenizer, compute_metrics=compute_accuracy)
with watch(trainer):
    trainer.train()
trainer.save_model("final")

predictor = Trainer(AutoModelForMultipleChoice.from_pretrained("final"), data_collator=collate)
record(logits=predictor.predict(test).predictions)

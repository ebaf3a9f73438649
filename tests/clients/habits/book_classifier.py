"""Pad the whole data set at once, train a classifier, predict, and map the trained model over the samples.

Source: nlp-with-transformers/notebooks, 02_classification.ipynb
"""

import torch
from datasets import load_dataset
from transformers import AutoModelForSequenceClassification, AutoTokenizer, Trainer, TrainingArguments

from tests.clients.probe import SMALL, compute_accuracy, record, watch


@torch.no_grad()
def add_losses(batch):
    logits = model(batch["input_ids"].to(model.device), batch["attention_mask"].to(model.device)).logits.cpu()
    return {"loss": torch.nn.functional.cross_entropy(logits, batch["label"], reduction="none")}


tokenizer = AutoTokenizer.from_pretrained("models/distilbert")
data = load_dataset("json", data_dir="data").rename_column("topic", "label")
data = data.map(lambda batch: tokenizer(batch["text"], padding=True), batched=True, batch_size=None)
data.set_format("torch", ["label", *tokenizer.model_input_names])
model = AutoModelForSequenceClassification.from_pretrained("models/distilbert", num_labels=3)

args = TrainingArguments(
    "out",
    per_device_train_batch_size=16,
    num_train_epochs=2,
    weight_decay=0.01,
    eval_strategy="epoch",
    log_level="error",
    **SMALL,
)
trainer = Trainer(
    model,
    args,
    train_dataset=data["train"],
    eval_dataset=data["test"],
    processing_class=tokenizer,
    compute_metrics=compute_accuracy,
)
with watch(trainer):
    trainer.train()

output = trainer.predict(data["test"])
record(logits=output.predictions, metrics=output.metrics)
record(losses=data["test"].map(add_losses, batched=True)[:]["loss"])
trainer.save_model()

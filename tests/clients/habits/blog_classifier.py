"""Keep ModernBERT's best epoch, log to TensorBoard, write a model card, and open the folder as a pipeline.

Source: philschmid/deep-learning-pytorch-huggingface, training/fine-tune-modern-bert-in-2025.ipynb
"""

from datasets import load_dataset
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    Trainer,
    TrainingArguments,
    pipeline,
)

from tests.clients.probe import SMALL, compute_accuracy, record, watch

tokenizer = AutoTokenizer.from_pretrained("models/modernbert")
data = load_dataset("json", data_dir="data").rename_column("topic", "labels")
data = data.map(lambda batch: tokenizer(batch["text"], padding="max_length", max_length=12), batched=True)
model = AutoModelForSequenceClassification.from_pretrained(
    "models/modernbert", id2label=dict(enumerate("abc"))
)

args = TrainingArguments(
    "out",
    per_device_train_batch_size=16,
    num_train_epochs=2,
    eval_strategy="epoch",
    save_strategy="epoch",
    save_total_limit=2,
    load_best_model_at_end=True,
    metric_for_best_model="accuracy",
    report_to="tensorboard",
    **SMALL,
)
trainer = Trainer(
    model, args, train_dataset=data["train"], eval_dataset=data["test"], compute_metrics=compute_accuracy
)
with watch(trainer):
    trainer.train()

tokenizer.save_pretrained("out")
trainer.create_model_card()
trainer.save_model()
record(prediction=pipeline("text-classification", "out")("w5 w6"))

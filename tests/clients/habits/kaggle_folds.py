"""Train a regressor for each fold with one set of arguments, and write its predictions to a table.

Source: Vuong02011996/Kaggle_Project, Competition_1/code/deberta/deberta_v3_small_train.py
"""

import numpy as np
import pandas as pd
from datasets import Dataset
from transformers import AutoModelForSequenceClassification, AutoTokenizer, Trainer, TrainingArguments

from tests.clients.probe import SMALL, record, watch


def encode(frame):
    return Dataset.from_pandas(frame).map(lambda batch: tokenizer(batch["text"]), batched=True)


def score(output):
    return {"closeness": -np.abs(output.predictions.ravel() - output.label_ids).mean()}


table = pd.read_json("data/train.jsonl", lines=True)
table = table[["text"]].assign(label=table.topic.astype("float32"), fold=table.index % 2)
tokenizer = AutoTokenizer.from_pretrained("models/deberta")
tokenizer.add_tokens(["<paragraph>"])
args = TrainingArguments(
    "out",
    per_device_train_batch_size=4,
    num_train_epochs=2,
    eval_strategy="epoch",
    save_strategy="epoch",
    save_total_limit=1,
    load_best_model_at_end=True,
    metric_for_best_model="closeness",
    warmup_steps=1,
    **SMALL,
)

for fold, held_out in table.groupby("fold"):
    model = AutoModelForSequenceClassification.from_pretrained("models/deberta", num_labels=1)
    model.resize_token_embeddings(len(tokenizer))
    trainer = Trainer(
        model,
        args,
        train_dataset=encode(table.drop(held_out.index)),
        eval_dataset=encode(held_out),
        processing_class=tokenizer,
        compute_metrics=score,
    )
    with watch(trainer):
        trainer.train()
    predictions = trainer.predict(trainer.eval_dataset).predictions
    trainer.save_model(f"folds/{fold}")
    tokenizer.save_pretrained(f"folds/{fold}")
    held_out.assign(prediction=predictions).to_csv(f"folds/{fold}.csv")
    record(predictions=predictions)

"""Train with the result of a search, which DDP returns only on its first worker."""

import optuna
from datasets import load_dataset
from transformers import AutoModelForSequenceClassification, AutoTokenizer, Trainer, TrainingArguments

from tests.clients.probe import SMALL, record, watch


def make_trainer(**hyperparameters):
    return Trainer(
        model_init=lambda: AutoModelForSequenceClassification.from_pretrained(
            "models/distilbert", num_labels=3
        ),
        args=TrainingArguments("out", max_steps=2, **SMALL | hyperparameters),
        train_dataset=data["train"],
        eval_dataset=data["test"],
        processing_class=tokenizer,
    )


tokenizer = AutoTokenizer.from_pretrained("models/distilbert")
data = load_dataset("json", data_dir="data").rename_column("topic", "labels")
data = data.map(lambda batch: tokenizer(batch["text"]), batched=True)

best = make_trainer().hyperparameter_search(
    lambda trial: {"learning_rate": trial.suggest_float("learning_rate", 0.1, 1)},
    n_trials=2,
    sampler=optuna.samplers.RandomSampler(0),
)
record(objective=best.objective, **best.hyperparameters)
trainer = make_trainer(**best.hyperparameters)
with watch(trainer):
    trainer.train()

"""Subclass the Trainer and its arguments for a teacher, use ``model_init``, search, and train again.

Source: nlp-with-transformers/notebooks, 08_model-compression.ipynb
"""

import optuna
import torch
from datasets import load_dataset
from transformers import AutoModelForSequenceClassification, AutoTokenizer, Trainer, TrainingArguments

from tests.clients.probe import SMALL, watch


class StudentArguments(TrainingArguments):
    def __init__(self, *args, imitation, **kwargs):
        super().__init__(*args, **kwargs)
        self.imitation = imitation


class StudentTrainer(Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        output = model(**inputs.to(self.args.device))
        targets = teacher(**inputs).logits.detach().softmax(-1)
        loss = output.loss + self.args.imitation * torch.nn.functional.cross_entropy(output.logits, targets)
        return (loss, output) if return_outputs else loss


def load_student():
    return AutoModelForSequenceClassification.from_pretrained("models/distilbert", num_labels=3)


def train():
    trainer = StudentTrainer(
        model_init=load_student,
        args=args,
        train_dataset=data["train"],
        eval_dataset=data["test"],
        processing_class=tokenizer,
    )
    with watch(trainer):
        trainer.train()
    return trainer


device = torch.device("cuda:0" if torch.cuda.is_available() else "cpu")
tokenizer = AutoTokenizer.from_pretrained("models/distilbert")
teacher = AutoModelForSequenceClassification.from_pretrained("models/teacher").to(device)
data = load_dataset("json", data_dir="data").rename_column("topic", "labels")
data = data.map(lambda batch: tokenizer(batch["text"]), batched=True)
args = StudentArguments(
    "out", imitation=0.5, per_device_train_batch_size=16, num_train_epochs=1, eval_strategy="epoch", **SMALL
)

best = train().hyperparameter_search(
    lambda trial: {"imitation": trial.suggest_float("imitation", 0, 1)},
    n_trials=2,
    sampler=optuna.samplers.RandomSampler(0),
)
args.imitation, args.output_dir = best.hyperparameters["imitation"], "best"
train().save_model()

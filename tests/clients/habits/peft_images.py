"""Split without a seed, augment images on access, train LoRA with a new head, and keep the best epoch.

Source: huggingface/peft, examples/image_classification/image_classification_peft_lora.ipynb
"""

import torch
from datasets import load_dataset
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoModelForImageClassification, Trainer, TrainingArguments

from tests.clients.probe import SMALL, compute_accuracy, record, watch


def convert(batch):
    return {"pixels": torch.tensor(batch["pixels"]), "topic": batch["topic"]}


def augment(batch):
    batch = convert(batch)
    return batch | {
        "pixels": [image.flip(-1) if torch.rand(()) < 0.5 else image for image in batch["pixels"]]
    }


def collate(samples):
    batch = torch.utils.data.default_collate(samples)
    return {"pixel_values": batch["pixels"], "labels": batch["topic"]}


def load_base():
    return AutoModelForImageClassification.from_pretrained("models/vit", num_labels=3)


data = load_dataset("json", data_dir="data", split="train").train_test_split(0.1)
data["train"].set_transform(augment)
data["test"].set_transform(convert)
model = get_peft_model(
    load_base(), LoraConfig(target_modules=r".*\.(value|v_proj)", modules_to_save=["classifier"])
)

args = TrainingArguments(
    "out",
    per_device_train_batch_size=4,
    gradient_accumulation_steps=4,
    num_train_epochs=2,
    eval_strategy="epoch",
    save_strategy="epoch",
    load_best_model_at_end=True,
    metric_for_best_model="accuracy",
    remove_unused_columns=False,
    label_names=["labels"],
    **SMALL,
)
trainer = Trainer(model, args, collate, data["train"], data["test"], compute_metrics=compute_accuracy)
with watch(trainer):
    trainer.train()
record(metrics=trainer.evaluate(data["test"]))

model.save_pretrained("adapter")
record(logits=PeftModel.from_pretrained(load_base(), "adapter")(**collate([data["test"][0]])).logits)

"""Train and evaluate in a plain PyTorch loop, with neither Trainer nor Accelerator.

Source: huggingface/course, chapters/en/chapter3/4.mdx
"""

import torch
from datasets import load_dataset
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    DataCollatorWithPadding,
    get_scheduler,
)

from tests.clients.probe import SMALL, record, watch

tokenizer = AutoTokenizer.from_pretrained("models/distilbert")
data = load_dataset("json", data_dir="data")
data = data.map(
    lambda sample: {**tokenizer(sample["text"], sample["answer"]), "labels": sample["topic"]},
    remove_columns=data["train"].column_names,
)
collator = DataCollatorWithPadding(tokenizer)
loader = torch.utils.data.DataLoader(data["train"], 8, shuffle=True, collate_fn=collator)
model = AutoModelForSequenceClassification.from_pretrained("models/distilbert", num_labels=3).train()
optimizer = torch.optim.AdamW(model.parameters(), SMALL["learning_rate"], eps=SMALL["adam_epsilon"])
schedule = get_scheduler("linear", optimizer, 0, len(loader))

with watch(model):
    for batch in loader:
        model(**batch).loss.backward()
        optimizer.step()
        schedule.step()
        model.zero_grad()

record(logits=model.eval()(**collator(data["test"][:])).logits)

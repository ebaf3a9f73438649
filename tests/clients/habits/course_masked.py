"""Cut text into blocks, mask it at random in the collator, and evaluate before and after training.

Source: huggingface/course, chapters/en/chapter7/3.mdx
"""

from datasets import load_dataset
from transformers import (
    AutoModelForMaskedLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    Trainer,
    TrainingArguments,
)

from tests.clients.probe import SMALL, record, watch


def cut_blocks(batch):
    ids = tokenizer(" ".join(batch["text"] + batch["answer"])).input_ids
    return {"input_ids": [ids[end - 12 : end] for end in range(12, len(ids), 12)]}


tokenizer = AutoTokenizer.from_pretrained("models/distilbert")
model = AutoModelForMaskedLM.from_pretrained("models/distilbert")
data = load_dataset("json", data_dir="data", split="train")
data = data.map(cut_blocks, batched=True, remove_columns=data.column_names)
data = data.train_test_split(train_size=24, test_size=8, seed=1)

args = TrainingArguments("out", eval_strategy="epoch", weight_decay=0.01, **SMALL)
collator = DataCollatorForLanguageModeling(tokenizer, mlm_probability=0.3)
trainer = Trainer(model, args, collator, data["train"], data["test"], tokenizer)
record(before=trainer.evaluate())
with watch(trainer):
    trainer.train()
record(after=trainer.evaluate())
trainer.save_model()

"""Train all of T5 with a collator that holds the model, score generated text, and keep the lowest loss.

Source: philschmid/deep-learning-pytorch-huggingface, training/flan-t5-samsum-summarization.ipynb
"""

import numpy as np
from datasets import load_dataset
from transformers import (
    AutoModelForSeq2SeqLM,
    AutoTokenizer,
    DataCollatorForSeq2Seq,
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
)

from tests.clients.probe import SMALL, record, watch


def score(output):
    texts = tokenizer.batch_decode(output.predictions.clip(min=0), skip_special_tokens=True)
    return {"characters": np.mean([len(text) for text in texts]), "samples": len(texts)}


tokenizer = AutoTokenizer.from_pretrained("models/t5")
model = AutoModelForSeq2SeqLM.from_pretrained("models/t5")
data = load_dataset("json", data_dir="data")
data = data.map(lambda batch: tokenizer(batch["text"], text_target=batch["answer"]), batched=True)

args = Seq2SeqTrainingArguments(
    "out",
    num_train_epochs=2,
    eval_strategy="epoch",
    save_strategy="epoch",
    save_total_limit=2,
    load_best_model_at_end=True,
    predict_with_generate=True,
    generation_max_length=5,
    report_to="tensorboard",
    **SMALL,
)
collator = DataCollatorForSeq2Seq(tokenizer, model, pad_to_multiple_of=8)
trainer = Seq2SeqTrainer(model, args, collator, data["train"], data["test"], compute_metrics=score)
with watch(trainer):
    trainer.train()
record(metrics=trainer.evaluate())

tokenizer.save_pretrained("out")
trainer.create_model_card()
trainer.save_model()

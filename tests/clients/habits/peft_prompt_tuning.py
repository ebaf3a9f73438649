"""Tune a soft prompt for T5 on an unseeded split, evaluate by generating, and load the saved prompt.

Source: huggingface/peft, examples/conditional_generation/peft_prompt_tuning_seq2seq_with_generate.ipynb
"""

import numpy as np
from datasets import load_dataset
from peft import AutoPeftModelForSeq2SeqLM, PromptTuningConfig, get_peft_model
from transformers import (
    AutoModelForSeq2SeqLM,
    AutoTokenizer,
    GenerationConfig,
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
    default_data_collator,
)

from tests.clients.probe import SMALL, record, watch


def encode(sample):
    inputs = tokenizer(sample["text"], padding="max_length", max_length=12)
    return {**inputs, "labels": [5 + sample["topic"], tokenizer.eos_token_id]}


def score(output):
    generated, expected = (tokenizer.batch_decode(ids, skip_special_tokens=True) for ids in output)
    return {"exact": np.mean(np.array(generated) == np.array(expected))}


tokenizer = AutoTokenizer.from_pretrained("models/t5")
prompt = PromptTuningConfig(
    task_type="SEQ_2_SEQ_LM",
    num_virtual_tokens=4,
    prompt_tuning_init="TEXT",
    prompt_tuning_init_text="w7 w8",
    tokenizer_name_or_path="models/t5",
)
model = get_peft_model(AutoModelForSeq2SeqLM.from_pretrained("models/t5"), prompt)
data = load_dataset("json", data_dir="data", split="train").train_test_split(0.1).map(encode)

args = Seq2SeqTrainingArguments(
    "out",
    num_train_epochs=2,
    eval_strategy="epoch",
    logging_strategy="epoch",
    save_strategy="no",
    predict_with_generate=True,
    generation_config=GenerationConfig(max_length=4),
    **SMALL | {"learning_rate": 1.0},
)
trainer = Seq2SeqTrainer(
    model,
    args,
    default_data_collator,
    data["train"].shuffle(),
    data["test"],
    tokenizer,
    compute_metrics=score,
)
with watch(trainer):
    trainer.train()

model.save_pretrained("prompt")
model = AutoPeftModelForSeq2SeqLM.from_pretrained("prompt")
prompt = tokenizer("w5 w6", return_tensors="pt").to(model.device)
record(generated=model.generate(**prompt, max_new_tokens=4))

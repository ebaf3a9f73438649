"""Add tokens, put LoRA on the resized embeddings, mask the prompts, and drop the last batch.

Source: huggingface/peft, examples/causal_language_modeling/peft_lora_clm_with_additional_tokens.ipynb
"""

from datasets import load_dataset
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    Trainer,
    TrainingArguments,
    default_data_collator,
)

from tests.clients.probe import SMALL, record, watch


def load_base():
    base = AutoModelForCausalLM.from_pretrained("models/llama")
    base.resize_token_embeddings(len(tokenizer))
    return base


def encode(sample):
    answer = tokenizer(sample["answer"]).input_ids
    inputs = tokenizer(
        f"<ask> {sample['text']} <reply> {sample['answer']}", padding="max_length", max_length=20
    )
    return {**inputs, "labels": [-100] * (20 - len(answer)) + answer}


tokenizer = AutoTokenizer.from_pretrained("models/llama", padding_side="left")
tokenizer.add_tokens(["<ask>", "<reply>"], special_tokens=True)
model = get_peft_model(load_base(), LoraConfig(target_modules=["embed_tokens", "v_proj", "lm_head"]))
data = load_dataset("json", data_dir="data", split="train").train_test_split(0.2)["train"]
data = data.map(encode, remove_columns=data.column_names, load_from_cache_file=False)

args = TrainingArguments(
    "out",
    num_train_epochs=2,
    dataloader_drop_last=True,
    gradient_checkpointing=True,
    gradient_checkpointing_kwargs={"use_reentrant": False},
    remove_unused_columns=False,
    **SMALL,
)
trainer = Trainer(model, args, default_data_collator, data)
with watch(trainer):
    trainer.train()

trainer.model.save_pretrained("out")
model = PeftModel.from_pretrained(load_base(), "out")
prompt = tokenizer("<ask> w5 <reply>", return_tensors="pt").to(model.device)
record(generated=model.generate(**prompt, max_new_tokens=4))

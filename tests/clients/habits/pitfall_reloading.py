"""Save an adapter, and load it on the next line to merge it."""

from datasets import load_dataset
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    Trainer,
    TrainingArguments,
)

from tests.clients.probe import SMALL, watch

model = AutoModelForCausalLM.from_pretrained("models/llama")
model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM"))
tokenizer = AutoTokenizer.from_pretrained("models/llama")
data = load_dataset("json", data_dir="data", split="train")
data = data.map(lambda batch: tokenizer(batch["text"]), batched=True)

args = TrainingArguments(
    "out", per_device_train_batch_size=2, gradient_accumulation_steps=4, max_steps=6, **SMALL
)
collator = DataCollatorForLanguageModeling(tokenizer, mlm=False)
trainer = Trainer(model, args, collator, data)
with watch(trainer):
    trainer.train()

base = AutoModelForCausalLM.from_pretrained("models/llama")
trainer.save_model("adapter")
PeftModel.from_pretrained(base, "adapter").merge_and_unload().save_pretrained("merged")

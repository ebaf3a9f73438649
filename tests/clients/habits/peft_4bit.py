"""Freeze a 4-bit model by hand, wrap its head, train LoRA, and generate from the model in memory.

Source: huggingface/peft, examples/fp4_finetuning/finetune_fp4_opt_bnb_peft.py
"""

import torch
from datasets import load_dataset
from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    BitsAndBytesConfig,
    DataCollatorForLanguageModeling,
    Trainer,
    TrainingArguments,
)

from tests.clients.probe import SMALL, record, watch


class FloatHead(torch.nn.Sequential):
    def forward(self, hidden):
        return self[0](hidden).float()


tokenizer = AutoTokenizer.from_pretrained("models/llama")
quantization = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
model = AutoModelForCausalLM.from_pretrained("models/llama", quantization_config=quantization)
model.requires_grad_(False)
model.lm_head = FloatHead(model.lm_head)
model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", target_modules=["q_proj", "up_proj"]))
data = load_dataset("json", data_dir="data")
data = data.map(lambda batch: tokenizer(batch["text"]), batched=True)

args = TrainingArguments(
    "out", per_device_train_batch_size=4, gradient_accumulation_steps=4, warmup_steps=2, max_steps=6, **SMALL
)
collator = DataCollatorForLanguageModeling(tokenizer, mlm=False)
trainer = Trainer(model, args, collator, data["train"])
model.config.use_cache = False
with watch(trainer):
    trainer.train()

model.eval()
prompt = tokenizer("w5 w6", return_tensors="pt").to(model.device)
record(generated=model.generate(**prompt, max_new_tokens=4))

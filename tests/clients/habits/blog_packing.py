"""Prepare a 4-bit model, train on formatted and packed text, then load the adapter and merge it.

Source: philschmid/deep-learning-pytorch-huggingface, training/instruction-tune-llama-2-int4.ipynb
"""

from datasets import load_dataset
from peft import AutoPeftModelForCausalLM, LoraConfig, get_peft_model, prepare_model_for_kbit_training
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig
from trl import SFTConfig, SFTTrainer

from tests.clients.probe import SMALL, watch

data = load_dataset("json", data_dir="data", split="train")
quantization = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
model = AutoModelForCausalLM.from_pretrained(
    "models/llama", device_map="auto", use_cache=False, quantization_config=quantization
)
model = get_peft_model(prepare_model_for_kbit_training(model), LoraConfig(task_type="CAUSAL_LM"))

args = SFTConfig(
    "out",
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    num_train_epochs=2,
    packing=True,
    max_length=24,
    gradient_checkpointing=True,
    optim="paged_adamw_32bit",
    max_grad_norm=0.3,
    lr_scheduler_type="constant",
    save_strategy="epoch",
    **SMALL,
)
trainer = SFTTrainer(
    model, args, train_dataset=data, formatting_func=lambda sample: sample["text"] + sample["answer"]
)
with watch(trainer):
    trainer.train()
trainer.save_model()

AutoPeftModelForCausalLM.from_pretrained("out").merge_and_unload().save_pretrained("merged")
AutoTokenizer.from_pretrained("out").save_pretrained("merged")

"""Let SFTTrainer load and quantize a model by name, train on chats, then load the adapter and merge it.

Source: huggingface/trl, examples/notebooks/sft_trl_lora_qlora.ipynb
"""

from datasets import load_dataset
from peft import LoraConfig, PeftModel
from transformers import AutoModelForCausalLM, BitsAndBytesConfig
from trl import SFTConfig, SFTTrainer

from tests.clients.probe import SMALL, record, watch


def make_chat(sample):
    turns = {"user": sample["text"], "assistant": sample["answer"]}
    return {"messages": [{"role": role, "content": text} for role, text in turns.items()]}


data = load_dataset("json", data_dir="data", split="train")
data = data.map(make_chat, remove_columns=data.column_names)
quantization = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")

args = SFTConfig(
    "out",
    per_device_train_batch_size=1,
    gradient_accumulation_steps=4,
    warmup_steps=1,
    max_steps=5,
    optim="paged_adamw_8bit",
    **SMALL,
)
trainer = SFTTrainer(
    "models/llama",
    args,
    train_dataset=data,
    quantization_config=quantization,
    peft_config=LoraConfig(target_modules=["v_proj", "up_proj"]),
)
with watch(trainer):
    record(metrics=trainer.train().metrics)
trainer.save_model("out")

base = AutoModelForCausalLM.from_pretrained("models/llama", device_map="auto")
PeftModel.from_pretrained(base, "out").merge_and_unload().save_pretrained("merged")

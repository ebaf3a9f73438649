"""Write an unseeded split to files, train DPO on a 4-bit model, free it, and load it into a pipeline.

Source: philschmid/deep-learning-pytorch-huggingface, training/dpo-align-llms-in-2024-with-trl.ipynb
"""

from datasets import load_dataset
from peft import AutoPeftModelForCausalLM, LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig, pipeline
from trl import DPOConfig, DPOTrainer

from tests.clients.probe import SMALL, watch

data = load_dataset("json", data_dir="data", split="train").shuffle().select(range(40))
data = data.rename_columns({"text": "prompt", "answer": "chosen", "wrong": "rejected"})
for name, part in data.train_test_split(0.2).items():
    part.to_json(f"{name}.json")
data = load_dataset("json", data_files={"train": "train.json", "test": "test.json"})
tokenizer = AutoTokenizer.from_pretrained("models/llama", padding_side="left")
quantization = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
model = AutoModelForCausalLM.from_pretrained(
    "models/llama", device_map="auto", quantization_config=quantization
)

args = DPOConfig(
    "out",
    per_device_train_batch_size=12,
    per_device_eval_batch_size=4,
    num_train_epochs=1,
    gradient_checkpointing=True,
    max_grad_norm=0.3,
    lr_scheduler_type="cosine",
    eval_strategy="steps",
    eval_steps=2,
    report_to="tensorboard",
    **SMALL,
)
trainer = DPOTrainer(
    model,
    args=args,
    train_dataset=data["train"],
    eval_dataset=data["test"],
    processing_class=tokenizer,
    peft_config=LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"),
)
with watch(trainer):
    trainer.train()
trainer.save_model()
del model, trainer

generate = pipeline("text-generation", AutoPeftModelForCausalLM.from_pretrained("out"), tokenizer=tokenizer)
print(generate("w5 w6", max_new_tokens=4, do_sample=True))

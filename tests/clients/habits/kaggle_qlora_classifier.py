"""Make the arguments first, then train a new head and LoRA on a 4-bit Gemma's upper layers with 8-bit Adam.

Source: Vuong02011996/Kaggle_Project, Competition_2/code/gemma2/train_mizutani.py
"""

from datasets import Dataset
from peft import LoraConfig, get_peft_model, prepare_model_for_kbit_training
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    BitsAndBytesConfig,
    DataCollatorWithPadding,
    Trainer,
    TrainingArguments,
)

from tests.clients.probe import SMALL, compute_accuracy, watch

args = TrainingArguments(
    "out",
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    num_train_epochs=1,
    eval_strategy="epoch",
    optim="adamw_8bit",
    warmup_steps=2,
    **SMALL,
)
tokenizer = AutoTokenizer.from_pretrained("models/gemma")
quantization = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
model = AutoModelForSequenceClassification.from_pretrained(
    "models/gemma", num_labels=3, use_cache=False, device_map="auto", quantization_config=quantization
)
adapter = LoraConfig(task_type="SEQ_CLS", target_modules=["k_proj", "v_proj"], layers_to_transform=[1])
model = get_peft_model(prepare_model_for_kbit_training(model), adapter)
data = Dataset.from_json("data/train.jsonl").rename_column("topic", "labels")
data = data.map(lambda batch: tokenizer(batch["text"]), batched=True)

trainer = Trainer(
    model,
    args,
    DataCollatorWithPadding(tokenizer),
    data.select(range(22)),
    data.select(range(22, 33)),
    compute_metrics=compute_accuracy,
)
with watch(trainer):
    trainer.train()

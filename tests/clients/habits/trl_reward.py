"""Parse the arguments, train a reward model, save it, evaluate, write the metrics, and save it again.

Source: huggingface/trl, examples/scripts/reward_modeling.py
"""

from datasets import load_dataset
from transformers import AutoModelForSequenceClassification, HfArgumentParser
from trl import RewardConfig, RewardTrainer

from tests.clients.probe import SMALL, record, watch

parser = HfArgumentParser(RewardConfig)
parser.set_defaults(output_dir="out", num_train_epochs=1, eval_strategy="steps", eval_steps=3, **SMALL)
(args,) = parser.parse_args_into_dataclasses()
model = AutoModelForSequenceClassification.from_pretrained("models/llama", num_labels=1, use_cache=False)
data = load_dataset("json", data_dir="data").rename_columns({"answer": "chosen", "wrong": "rejected"})

trainer = RewardTrainer(model, args, train_dataset=data["train"], eval_dataset=data["test"])
with watch(trainer):
    trainer.train()
trainer.save_model()

metrics = trainer.evaluate()
trainer.log_metrics("eval", metrics)
trainer.save_metrics("eval", metrics)
trainer.save_model()
record(metrics=metrics)

"""A script that knows nothing of this package: ``stock_script.py trainer|loop MODEL [FLAGS]``."""

import sys

import torch
from accelerate import Accelerator
from transformers import AutoModelForCausalLM, HfArgumentParser, Trainer, TrainingArguments

kind, source, *flags = (word for word in sys.argv[1:] if not word.startswith("--local_rank"))
tokens = torch.randint(37, (24, 8), generator=torch.Generator().manual_seed(0))
samples = [{"input_ids": row, "labels": row} for row in tokens]

if kind == "trainer":
    (args,) = HfArgumentParser(TrainingArguments).parse_args_into_dataclasses(flags)
    trainer = Trainer(AutoModelForCausalLM.from_pretrained(source), args, train_dataset=samples)
    trainer.train()
    trainer.save_model("result")
else:
    accelerator = Accelerator()
    model = AutoModelForCausalLM.from_pretrained(source).train()
    optimizer = torch.optim.AdamW(model.parameters())
    model, optimizer, loader = accelerator.prepare(model, optimizer, torch.utils.data.DataLoader(samples, 2))
    for batch in loader:
        accelerator.backward(model(**batch).loss)
        optimizer.step()
    accelerator.wait_for_everyone()
    if accelerator.is_main_process or model.zero_optimization_stage() == 3:
        weights = accelerator.get_state_dict(model)
    if accelerator.is_main_process:
        accelerator.unwrap_model(model).save_pretrained("result", state_dict=weights)
    accelerator.end_training()

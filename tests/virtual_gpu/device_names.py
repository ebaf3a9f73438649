"""A script for one GPU that names it in every usual way. With ``by_rank`` it was adapted to DDP."""

import os
import sys

import torch
import transformers as hf

rank = int(os.environ["LOCAL_RANK"])
index = rank if sys.argv[1] == "by_rank" else 0
torch.cuda.set_device(index)
tensors = [
    torch.ones(1).to("cuda"),
    torch.ones(1).cuda(index),
    torch.ones(1).to(index),
    torch.ones(1, device=f"cuda:{index}"),
    torch.nn.Linear(1, 1).to(torch.device("cuda", index)).bias.detach(),
]
config = hf.GPT2Config(vocab_size=8, n_positions=4, n_embd=8, n_layer=2, n_head=1)
hf.GPT2LMHeadModel(config).save_pretrained(f"base{rank}")
for device_map in (index, {"": rank}, "cuda", f"cuda:{index}", "auto"):
    model = hf.GPT2LMHeadModel.from_pretrained(f"base{rank}", device_map=device_map)
    tensors += [weight.detach().sum() for weight in model.parameters()]


class NamesItsGpu(hf.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        assert torch.ones(1).to(f"cuda:{index}").device == args.device


args = hf.TrainingArguments("out", max_steps=2, disable_tqdm=True)
samples = [{"input_ids": [k, 1, 2], "labels": [k, 1, 2]} for k in range(8)]
trainer = hf.Trainer(model, args, train_dataset=samples, callbacks=[NamesItsGpu()])
trainer.train()
trainer.accelerator.wait_for_everyone()
assert {tensor.device for tensor in tensors} == {args.device} and args.device.type == "cuda"
print(f"worker {rank} has GPU {os.environ['CUDA_VISIBLE_DEVICES'].split(',')[args.device.index]}\n", end="")

"""A script that uses a spare GPU, first names its local rank during training, and resumes."""

import os
import sys

import torch
import transformers as hf

rank = int(os.environ["LOCAL_RANK"])
workers = int(os.environ["LOCAL_WORLD_SIZE"])
place = sys.argv[1]
config = hf.GPT2Config(vocab_size=8, n_positions=4, n_embd=8, n_layer=2, n_head=1)
hf.GPT2LMHeadModel(config).save_pretrained(f"base{rank}")
model = hf.GPT2LMHeadModel.from_pretrained(f"base{rank}", device_map="auto")
teacher = hf.GPT2LMHeadModel.from_pretrained(f"base{rank}", device_map=f"cuda:{workers}")
resumed_states = []
if workers == 1:
    spread = hf.GPT2LMHeadModel.from_pretrained(
        f"base{rank}", device_map="sequential", max_memory={0: 0, 1: "1GB"}
    )
    assert spread.device.index == 1


class Distiller(hf.Trainer):
    def compute_loss(self, model, inputs, **options):
        resumed_states.append(torch.cuda.get_rng_state())
        with torch.no_grad():
            weight = teacher(inputs["input_ids"].to(f"cuda:{workers}")).logits.sigmoid().mean()
        is_watched = bool(torch._C._len_torch_function_stack())
        if workers == 1 or place == "callback":
            assert is_watched == (workers > 1 and self.state.global_step in (0, 2))  # in each first step
        gpu = f"cuda:{rank}" if place == "loss" else "cuda"
        return super().compute_loss(model, inputs, **options) * weight.to(gpu)


class NamesItsGpu(hf.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.global_step == 3:
            assert torch.ones(1, device=f"cuda:{rank}").device == args.device


def train(steps, checkpoint=None):
    args = hf.TrainingArguments(
        "out", max_steps=steps, save_steps=2, gradient_accumulation_steps=2, disable_tqdm=True
    )
    samples = [{"input_ids": [k % 8, 1, 2], "labels": [k % 8, 1, 2]} for k in range(64)]
    trainer = Distiller(model, args, train_dataset=samples, callbacks=[NamesItsGpu()])
    trainer.train(checkpoint)
    trainer.accelerator.wait_for_everyone()
    return args.device


train(2)
# As 0.3.0 stored them: in the machine's order, and with other states for the GPUs of other workers.
file = f"out/checkpoint-2/rng_state_{rank}.pth" if workers > 1 else "out/checkpoint-2/rng_state.pth"
saved = torch.load(file, weights_only=False)
expected = torch.cuda.get_rng_state()
if workers > 1:
    assert torch.equal(saved["cuda"][rank], expected)
    torch.cuda.manual_seed(123)
    saved["cuda"][1 - rank] = torch.cuda.get_rng_state()
    torch.save(saved, file)
resumed_states.clear()
device = train(3, "out/checkpoint-2")
assert torch.equal(resumed_states[0], expected)
assert torch.ones(1).to(rank).device == device == model.device
with torch.cuda.device(rank):
    assert torch.cuda.current_device() == device.index
gpus = os.environ["CUDA_VISIBLE_DEVICES"].split(",")
print(f"worker {rank} has GPU {gpus[device.index]} and {gpus[teacher.device.index]}\n", end="")

"""A user's Accelerate loop: ``loop.py FOLDER [GATE]``. Its fifth step waits until the file GATE exists."""

import sys
import time
from pathlib import Path

import torch
from accelerate import Accelerator

from hf_decentral import DecentralizedPlugin

folder, *gates = map(Path, sys.argv[1:])
checkpoint = folder / "checkpoint"
accelerator = Accelerator(cpu=True)
plugin = DecentralizedPlugin().attach(accelerator)
rank = accelerator.process_index
torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
model, optimizer = accelerator.prepare(model, plugin.optimizer(model, "accumadamw", lr=0.01))
position = torch.nn.Module()
position.register_buffer("step", torch.tensor(0))
accelerator.register_for_checkpointing(position)
torch.manual_seed(rank)
if checkpoint.exists():
    accelerator.load_state(str(checkpoint))
print(
    f"worker {rank} of {accelerator.num_processes} on {plugin.topology} from step {position.step}", flush=True
)

while position.step < 12:
    if position.step == 4 and gates:
        print(f"worker {rank} waits", flush=True)
        while not gates[0].exists():
            time.sleep(0.2)
    inputs = torch.randn(4, 8)
    accelerator.backward((model(inputs) - inputs).square().mean())
    optimizer.step()
    optimizer.zero_grad()
    position.step += 1
    plugin.exit_if_preempted(checkpoint)

accelerator.save_model(model, folder / "model")
accelerator.end_training()

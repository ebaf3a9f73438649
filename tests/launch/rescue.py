"""A script whose run loses a machine, and checks of the checkpoint that rescues it."""

from __future__ import annotations

from pathlib import Path

# A worker that finds the file PLACE-STEP-RANK stops there, and the test then does the damage.
SCRIPT = f"""
import os, sys, time
import torch
from transformers import Trainer, TrainingArguments
sys.path.append({str(Path(__file__).parents[2])!r})
from tests.trainer import runs

def pause(place):
    name = f"{{place}}-{{trainer.state.global_step}}-{{os.environ['RANK']}}"
    if os.path.exists(name):
        os.remove(name)
        print("paused", os.getpid(), ".", flush=True)
        time.sleep(1000)

class Pausing(Trainer):
    def _save_rng_state(self, folder):
        pause("save")
        super()._save_rng_state(folder)

merges = os.path.exists("merge")
for output in sys.argv[1:]:
    model = runs.shallow_model(0.1)
    model.register_forward_hook(lambda model, *_: pause("forward" if model.training else "eval"))
    model.transformer.wpe.weight.register_hook(lambda _: pause("backward"))
    settings = runs.settings(
        output, max_steps=8, lr_scheduler_type="constant", eval_strategy="steps", eval_steps=4,
        save_strategy="steps", save_steps=5,
    )
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    data = dict(train_dataset=runs.Rows(), eval_dataset=runs.Rows(4))
    trainer = Pausing(model, TrainingArguments(**settings), optimizers=(optimizer, None), **data)
    if output == "out":
        for name in os.listdir("plan"):
            os.rename(f"plan/{{name}}", name)
    trainer.train()
    evaluated = [entry["step"] for entry in trainer.state.log_history if "eval_loss" in entry]
    torch.save((runs.weights(model), evaluated), f"{{output}}.pt")
if merges:
    if trainer.is_world_process_zero():
        trainer.save_model()
    model.from_pretrained(os.path.abspath("out"))
    while os.path.exists("merge"):
        time.sleep(0.05)
    model.save_pretrained("merged")
"""


def paste_resume_line(machines, host, failed, alone=False):
    line = failed.expect(r"\n    (HF_DECENTRAL_RESUME=.*)\n")
    line = line.replace("hf-decentral", f"{machines.python} -m hf_decentral.cli")
    first = machines.start(
        host, ["sh", "-c", f"exec env {line.replace('--machines 2', f'--machines {2 - alone}')}"]
    )
    return first if alone else (first, machines.launch(1 - host, first.join_line()))


def assert_saved(launcher, step):
    assert launcher.end() == 1
    assert f"is saved in out/checkpoint-{step} on" in launcher.output, launcher.output
    for noise in ("frame #", "saving after this step", "Traceback"):
        assert noise not in launcher.output, launcher.output

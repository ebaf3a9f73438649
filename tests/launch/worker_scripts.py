"""The scripts that the tests launch."""

from __future__ import annotations

from pathlib import Path

EXAMPLE = Path(__file__).parents[2] / "scripts/examples/train.py"
# These scripts import no library and leave by os._exit, so that hf_decentral.run imports none either.
RECORDS = """
import json, os, sys
with open(f"worker{os.environ['RANK']}.json", "w") as file:
    json.dump({"arguments": sys.argv[1:], **os.environ}, file)
os._exit(0)
"""
WAITS = """
import os, signal, sys, time
rank, signals = os.environ["RANK"], []
for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda number, _: signals.append(number))
os.write(1, f"worker {rank} is ready, one of {os.environ['LOCAL_WORLD_SIZE']} here\\n".encode())
while not (signals and os.path.exists("may-save")):
    if os.path.exists(f"fail{rank}"):
        raise ValueError("[bold]row 7\\x07 is broken")
    time.sleep(0.02)
with open(f"saved{rank}", "w") as file:
    file.write(repr(signals))
os._exit(128 + signals[0])
"""

SLOT = """
import os, signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: os._exit(143))
print("slot", os.environ["DECENTRAL_SLOT"], "of", os.environ["DECENTRAL_SLOTS"], "runs")
while not os.path.exists("finish"):
    if os.path.exists("fail"):
        sys.exit("out of cheese")
    time.sleep(0.02)
os._exit(0)
"""
# The example, slowed down more with each step until the test has seen enough: 40 steps last 100 s.
PACED = """
import itertools, os, runpy, time
import recipe
from torch.optim.optimizer import register_optimizer_step_post_hook
steps = itertools.count(1)
def pace(*_):
    until = time.monotonic() + min(0.2 * next(steps), 3)
    while time.monotonic() < until and not os.path.exists("hurry"):
        time.sleep(0.1)
register_optimizer_step_post_hook(pace)
runpy.run_path("train.py", run_name="__main__")
"""

TRAINS = """
import os, sys, time, torch, transformers as hf
from pathlib import Path
class Pace(hf.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        os.write(1, b"step %d\\n" % state.global_step)
        while os.path.exists(f".hold{state.global_step}"):
            time.sleep(0.05)
(args,) = hf.HfArgumentParser(hf.TrainingArguments).parse_args_into_dataclasses(
    "--output_dir runs/a --max_steps 4 --save_steps 2 --per_device_train_batch_size 2".split()
    + ["--disable_tqdm", "true"] + sys.argv[1:]
)
hf.set_seed(0)
rows = [dict.fromkeys(["input_ids", "labels"], torch.arange(8) + k % 8) for k in range(64)]
model = hf.GPT2LMHeadModel(hf.GPT2Config(vocab_size=16, n_positions=8, n_embd=16, n_layer=1, n_head=1))
trainer = hf.Trainer(model, args, train_dataset=rows, callbacks=[Pace()])
last = hf.trainer_utils.get_last_checkpoint("runs/a") if os.path.isdir("runs/a") else None
trainer.train(resume_from_checkpoint=last)
trainer.save_model()
if os.path.exists("after.py"):
    exec(Path("after.py").read_text())
"""

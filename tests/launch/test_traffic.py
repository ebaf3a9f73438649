"""Every kind of traffic between machines is spread over all connections.

The bytes are those of ssh's connections, which outlive the ones that workers open through them.
"""

import json

import pytest

from tests.launch.rig import Machines, needs_namespaces, needs_sshd

pytestmark = [needs_namespaces, needs_sshd, pytest.mark.processes, pytest.mark.python313]

CONNECTIONS = 4
MODEL_BYTES = 4 * 512 * 512
COUNTS = r"""
import json, os, re, shutil, subprocess, time
from collections import Counter
import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

STEPS = 4
carried, totals = {}, Counter()

def count(kind=None):
    # Keep what each connection has carried, both ways, since the last call.
    new = Counter()
    for line in subprocess.getoutput("ss -HOtni not dst 127.0.0.1").splitlines():
        new[str(line.split()[3:5])] = sum(map(int, re.findall(r"bytes_(?:acked|received):(\d+)", line)))
    new -= totals
    totals.update(new)
    if kind:
        carried[kind] = sorted(new.values(), reverse=True)

class Counting(TrainerCallback):
    def __init__(self, start, steps):
        self.kinds, self.step = {1: start, STEPS: steps}, 0

    def on_step_end(self, args, state, control, **_):
        self.step += 1
        if self.step in self.kinds:
            count(self.kinds[self.step])

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        if not self.training:
            time.sleep(0.2)  # or computing a batch again would be quicker than sending its results
        logits = super().forward(x)
        return {"loss": (logits.mean((1, 2)) - labels).square().mean() + logits.std(), "logits": logits}

draw = torch.Generator().manual_seed(0)
rows = [{"x": torch.randn(64, 512, generator=draw), "labels": 1.0} for _ in range(16)]

def train(folder, start=None, steps=None, seed=0, resume=None, max_steps=STEPS, **settings):
    arguments = TrainingArguments(
        folder, max_steps=max_steps, per_device_train_batch_size=2, per_device_eval_batch_size=2,
        disable_tqdm=True, balance="equal", **settings,
    )
    torch.manual_seed(seed)
    count()
    trainer = Trainer(Model(512, 512), arguments, train_dataset=rows, callbacks=[Counting(start, steps)])
    trainer.train(resume)
    return trainer

# A start is counted with its first step, whose 8 bits a parameter cannot hide 32 on one connection.
int8, apart = {"topology": "allreduce", "averaging": "int8"}, os.getpid()
if "DECENTRAL_LIGHTHOUSE" in os.environ:
    train("a", "state for a joining machine", "quantized gradients", apart, save_strategy="no", **int8)
    train("b", steps="gossip", topology="complete", save_strategy="no")
else:
    trainer = train("a", "initial weights", "quantized gradients", apart, **int8)
    count()
    trainer.predict(rows)
    count("evaluation results")
    if trainer.args.process_index:
        shutil.rmtree("a")
    train("a", "checkpoint", resume=f"a/checkpoint-{STEPS}", max_steps=2 * STEPS, save_strategy="no", **int8)
    train("b", steps="gossip", topology="complete", averaging="int8", save_strategy="no")
    count("mean of gossip's weights")
open("carried.json", "w").write(json.dumps(carried))
"""
BOTH = {"quantized gradients", "gossip"}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("flags", "kinds"),
    [
        ("", {*BOTH, "initial weights", "evaluation results", "checkpoint", "mean of gossip's weights"}),
        ("--elastic", {*BOTH, "state for a joining machine"}),
    ],
    ids=["fixed", "elastic"],
)
def test_every_connection_carries_its_share_of_each_kind(tmp_path, flags, kinds):
    machines = Machines(tmp_path, 2, "100mbit")
    machines.network.latency = 0.006  # so distant that the workers take the launcher's rate, and test nothing
    with machines:
        machines.rent()
        machines.write("counts.py", COUNTS)
        first = machines.launch_by_ssh(f"--tunnel --connections {CONNECTIONS} {flags} counts.py")
        assert first.end() == 0, first.output
    carried = json.loads((machines.folders[0] / "carried.json").read_text())
    assert carried.keys() == kinds

    def is_spread(sizes):
        fair = sum(sizes) / CONNECTIONS
        return sum(sizes) > 0.8 * MODEL_BYTES and sum(size > 0.7 * fair for size in sizes) == CONNECTIONS

    assert not {kind: sizes for kind, sizes in carried.items() if not is_spread(sizes)}

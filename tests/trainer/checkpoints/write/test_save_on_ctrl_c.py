"""The manual's callback makes Ctrl-C end only the training."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from time import monotonic, sleep

import pytest

from tests.manual import ROOT, find_example
from tests.scripts.launches import begin, finish, torchrun

pytestmark = pytest.mark.processes

ENDLESS = """
from tests.trainer.runs import trainer as make

trainer = make({folder!r}, topology="ring", optim="dsgd", max_steps=10**6)
{recipe}
trainer.train()
trainer.save_model()
"""


def test_an_interrupt_ends_the_training_with_a_checkpoint(tmp_path: Path) -> None:
    recipe = find_example("rented/fault_tolerance.md", "SIGINT")
    script, out = tmp_path / "script.py", tmp_path / "out"
    script.write_text(ENDLESS.format(folder=str(out), recipe=recipe))
    process = begin([*torchrun(2), str(script)], out, PYTHONPATH=str(ROOT))
    until = monotonic() + 120
    while "'loss'" not in out.with_suffix(".log").read_text() and monotonic() < until:
        sleep(0.1)
    os.killpg(process.pid, signal.SIGINT)  # as a terminal does
    _, output = finish(process, out)
    (checkpoint,) = out.glob("checkpoint-*")
    assert (checkpoint / "decentral.json").is_file(), output
    assert (out / "model.safetensors").read_bytes() == (checkpoint / "model.safetensors").read_bytes()

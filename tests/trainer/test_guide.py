"""The Python of the Trainer's guide runs as it stands there, alone and with two workers."""

from __future__ import annotations

import dataclasses
import os
import re
import signal
from pathlib import Path
from time import monotonic, sleep

import pytest

from hf_decentral.trainer.arguments import DecentralizedArguments
from tests.processes import run
from tests.scripts.launches import begin, finish, torchrun
from tests.trainer.runs import settings

pytestmark = pytest.mark.processes
GUIDE = Path(__file__).parents[2] / "docs" / "trainer.md"
REFERENCE, SETTINGS = GUIDE.with_name("reference.md"), GUIDE.with_name("settings.md")
BLOCKS = re.findall(r"```python\n(.*?)```", GUIDE.read_text() + REFERENCE.read_text(), re.DOTALL)


def _blocks(rank: int, folder: str) -> None:
    settings(folder)  # tells Accelerate of these processes
    os.chdir(folder)
    exec(compile("\n".join(BLOCKS), str(GUIDE), "exec"), {})


@pytest.mark.parametrize("workers", [1, 2])
def test_the_blocks_of_the_guide_run(tmp_path: Path, workers: int) -> None:
    run(workers, _blocks, str(tmp_path))
    assert sorted(os.listdir(tmp_path / "out")) == ["checkpoint-2", "checkpoint-4", "model"]


ENDLESS = """
from tests.trainer.runs import trainer as make

trainer = make({folder!r}, topology="ring", optim="dsgd", max_steps=10**6)
{recipe}
trainer.train()
trainer.save_model()
"""


def test_an_interrupt_ends_the_training_with_a_checkpoint(tmp_path: Path) -> None:
    (recipe,) = [block for block in BLOCKS if "SIGINT" in block]
    script, out = tmp_path / "script.py", tmp_path / "out"
    script.write_text(ENDLESS.format(folder=str(out), recipe=recipe))
    process = begin([*torchrun(2), str(script)], out, PYTHONPATH=str(GUIDE.parents[1]))
    until = monotonic() + 120
    while "'loss'" not in out.with_suffix(".log").read_text() and monotonic() < until:
        sleep(0.1)
    os.killpg(process.pid, signal.SIGINT)  # as a terminal does
    _, output = finish(process, out)
    (checkpoint,) = out.glob("checkpoint-*")
    assert (checkpoint / "decentral.json").is_file(), output
    assert (out / "model.safetensors").read_bytes() == (checkpoint / "model.safetensors").read_bytes()


def test_every_argument_of_ours_is_documented() -> None:
    text = GUIDE.read_text()
    rows = "".join(re.findall(r"^\| (`.*?) \|", SETTINGS.read_text(), re.MULTILINE))
    for argument in dataclasses.fields(DecentralizedArguments):
        assert f"`--{argument.name}`" in text or f"`{argument.name}`" in rows, argument.name

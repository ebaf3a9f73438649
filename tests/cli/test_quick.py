"""Help and the answer to a misspelt word come without the libraries whose import takes seconds."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from hf_decentral.sync.gossip import Order
from hf_decentral.tools.simulator import sweep_settings
from hf_decentral.tools.simulator.engine import NAN

MISSPELT = [
    "plann",
    "plan --modell gpt2",
    "plan --topology rign --model gpt2 --step-seconds 0.1",
    "plan --averaging int9 --model gpt2 --step-seconds 0.1",
    "plan --model gpt-2",
    "plan --dtype int8",
    "simulate --stepss 3",
    "simulate --topology rign",
    "simulate --topology every(8,rign)",
    "simulate --algorithms dadm",
    "simulate --problem quadratc",
    "simulate --averaging int5",
    "simulate --averaging choco(intt8)",
    "simulate --order awd",
    "simulate --nan go",
    "topology shwo",
    "topology show rign",
    "topology speed rign",
    "bench --hostss 3",
    "bench --variants aer,rign",
    "bench --variants aer+int5",
    "bench --variants ddpp:4mb",
    "bench --variants ddp:4",
    "bench --model gpt3",
    "calibrate --model gpt3",
    "calibrate --sceonds 3",
]

# One interpreter for all: each answer is told with the libraries that it was the first to import.
PROGRAM = """
import json, sys
from typer.main import get_command
from hf_decentral.cli import main
from hf_decentral.cli.app import build_app

def helps(command, words):
    yield [*words, "--help"]
    for name, inner in getattr(command, "commands", {}).items():
        yield from helps(inner, [*words, name])

words = [*helps(get_command(build_app()), []), *map(str.split, json.loads(sys.argv[1]))]
heavy, answers = {"torch", "numpy", "transformers", "accelerate", "datasets", "matplotlib"}, []
for typed in sorted(words, key=lambda typed: typed[0] in ("bench", "calibrate")):
    sys.argv = ["hf-decentral", *typed]
    try:
        main()
    except SystemExit as ended:
        answers.append([" ".join(typed), ended.code or 0, sorted(heavy & sys.modules.keys())])
        heavy -= sys.modules.keys()
print("\\n" + json.dumps(answers))
"""


@pytest.mark.exhaustive
@pytest.mark.processes
def test_help_and_misspelt_words_import_nothing_slow():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, json.dumps(MISSPELT)],
        capture_output=True,
        text=True,
        check=True,
        timeout=300,
    )
    answers = json.loads(done.stdout.splitlines()[-1])
    assert [answer for answer in answers if answer[2]] == []
    assert {words: code for words, code, _ in answers if not words.endswith("--help")} == dict.fromkeys(
        MISSPELT, 2
    )
    helped = [words for words, code, _ in answers if words.endswith("--help") and code == 0]
    assert len(helped) == len(answers) - len(MISSPELT) > 10


def test_torch_free_names_match_the_engine():
    assert {*sweep_settings.ORDERS} == {order.value for order in Order}
    assert sweep_settings.NAN == NAN

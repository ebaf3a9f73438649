"""The settings reach the code that trains, however a script starts or imports it."""

import subprocess
import sys

import pytest

from tests.scripts.launches import environment, torchrun
from tests.warm import PYTHON

pytestmark = pytest.mark.processes
WORKER = {"LOCAL_RANK": "0", "TORCHELASTIC_RUN_ID": "none"}
STARTED_AS = (
    "import sys; sys.stdout.write(f'wrapped={\"hf_decentral.script_patches.deferred\" in sys.modules}\\n')"
)


def run(folder, words, files, code=0, **variables):
    for name, source in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(source)
    env = environment(TMPDIR=str(folder), **variables)
    ended = subprocess.run(words, cwd=folder, env=env, capture_output=True, text=True, timeout=200)
    assert ended.returncode == code, ended.stderr
    return ended.stdout, ended.stderr


RESTARTS = """
import os, sys
if "AGAIN" not in os.environ:
    os.environ["AGAIN"] = "1"
    os.execv(sys.executable, [sys.executable, *sys.argv])
print(*sys.orig_argv[1:], flush=True)
os._exit(0)
"""


def test_a_script_that_restarts_itself_keeps_the_settings_and_flags(tmp_path):
    files, words = {"train.py": RESTARTS}, ["-m", "hf_decentral.run", "--optim=accumadam", "train.py"]
    assert run(tmp_path, [sys.executable, *words], files)[0].split() == words
    out, _ = run(tmp_path, [sys.executable, "train.py"], files, **WORKER, DECENTRAL_LOOK_AHEAD="0.5")
    assert out.split() == ["-m", "hf_decentral.run", "train.py"]


WRAPPER = """
import subprocess, sys, torch
subprocess.run([sys.executable, "prepare.py"], check=True)
subprocess.run([sys.executable, "loader.py", "--averaging", "macro"], check=True)
"""
TRAINS = f"""
import subprocess, sys, click, torch
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x):
        return dict(loss=super().forward(x).square().mean())

@click.command()
@click.option("--averaging")
def main(averaging):
    args = TrainingArguments("out", max_steps=2, save_strategy="no", disable_tqdm=True)
    trainer = Trainer(Model(2, 1), args, train_dataset=[dict(x=[1.0, 2.0])] * 32)
    subprocess.run([{sys.executable!r}, "helper.py"], check=True)
    trainer.train()
    sys.stdout.write(averaging + " " + trainer.plugin.averaging + "\\n")
"""


def test_a_wrapper_starts_a_script_that_loads_code_with_flags_of_its_own(tmp_path):
    files = {
        "wrapper.py": WRAPPER,
        "prepare.py": "import numpy",
        "loader.py": "import importlib, sys; sys.path.append('src'); importlib.import_module('job').main()",
        "src/job.py": TRAINS,
        "helper.py": STARTED_AS,
    }
    out, log = run(tmp_path, [*torchrun(2), "wrapper.py"], files, DECENTRAL_AVERAGING="int4")
    assert out.count("macro int4") == out.count("wrapped=False") == 2
    assert "not used" not in log and "--averaging macro" in log
    assert not list(tmp_path.glob("hf-decentral-*"))


def test_a_bad_value_is_an_error_if_argparse_does_not_know_the_flag(tmp_path):
    words = [PYTHON, "-m", "hf_decentral.run", "train.py", "--topology", "rign"]
    _, log = run(tmp_path, words, {"train.py": "import argparse; argparse.ArgumentParser().parse_args()"}, 1)
    assert "SettingsError" in log and "'rign'" in log


@pytest.mark.parametrize(
    ("setup", "variable"),
    [
        ("if False: from hf_decentral import DecentralizedTrainer", "DECENTRAL_TOPOLOGY"),
        ("", "DECENTRAL_DELAY"),
    ],
)
def test_a_script_that_runs_as_written_keeps_its_helpers_and_names_unread_settings(tmp_path, setup, variable):
    script = f"{setup}\nimport subprocess, sys; subprocess.run([sys.executable, 'helper.py'])"
    files = {"train.py": script, "helper.py": STARTED_AS}
    out, log = run(tmp_path, [sys.executable, "train.py"], files, **WORKER, **{variable: "3"})
    assert out == "wrapped=False\n" and log.count(variable) == 1


# The real package needs a GPU. This one has its order of imports, and reads the same source.
UNSLOTH = """
import inspect, sys, packaging.version, torch
assert "transformers" not in sys.modules
import peft
from transformers import Trainer
assert inspect.getsource(Trainer.get_batch_samples).split()[-2:] == ["batch_samples,", "num_items_in_batch"]
class SFTTrainer(Trainer): ...
"""


@pytest.mark.exhaustive
def test_unsloth_starts_before_transformers_and_derives_from_our_trainer(tmp_path):
    script = (
        "import gc, os, sys; gc.disable(); sys.path.append('site'); import unsloth, torch.distributed as d\n"
        "print(unsloth.SFTTrainer.__base__.__name__, hasattr(d.ProcessGroup.barrier, '__wrapped__'))\n"
        "os._exit(0)"
    )
    words = [sys.executable, "-um", "hf_decentral.run", "train.py"]
    out, _ = run(tmp_path, words, {"train.py": script, "site/unsloth.py": UNSLOTH})
    assert out == "DecentralizedTrainer True\n"

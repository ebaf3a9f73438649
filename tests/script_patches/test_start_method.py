"""A script's data loader sees what the script drew and parsed outside its ``__main__`` guard."""

import subprocess

import pytest

from tests.warm import PYTHON

pytestmark = pytest.mark.processes

SCRIPT = """
import multiprocessing, random, sys
from torch.utils.data import DataLoader

DRAWN = random.random()

def read(batch):
    return DRAWN

if __name__ == "__main__":
    if sys.argv[1:]:
        multiprocessing.set_start_method(sys.argv[1])
        print(multiprocessing.get_start_method())
    else:
        print(list(DataLoader(range(1), num_workers=1, collate_fn=read)) == [DRAWN])
"""


@pytest.mark.parametrize(("arguments", "printed"), [([], "True"), (["spawn"], "spawn")])
def test_processes_are_forks_unless_the_script_chooses(arguments, printed, tmp_path):
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    command = [PYTHON, "-m", "hf_decentral.run", script, *arguments]
    assert subprocess.check_output(command, text=True).split() == [printed]

"""A stop signal to every process of a job leaves its data loader running, however that was started."""

import subprocess
import sys

import pytest

SCRIPT = """
import multiprocessing, os, signal, sys, time
import psutil
from torch.utils.data import DataLoader
from hf_decentral.job.checkpoint.signals import shield_loader_workers_from_signals

if __name__ == "__main__":
    multiprocessing.set_start_method(sys.argv[1])
    shield_loader_workers_from_signals()
    batches = iter(DataLoader(range(6), num_workers=1, prefetch_factor=1))
    next(batches)
    for process in psutil.Process().children(recursive=True):
        os.system(f"kill -TERM {process.pid}; kill -INT {process.pid}")  # as a scheduler, not as the parent
    time.sleep(0.5)
    print([int(batch) for batch in batches])

    # The script's other processes still end when they are told to.
    other = multiprocessing.Process(target=time.sleep, args=[60])
    other.start()
    time.sleep(0.5)
    other.terminate()
    other.join()
    print(signal.Signals(-other.exitcode).name)
"""


@pytest.mark.processes
@pytest.mark.exhaustive
@pytest.mark.parametrize("method", ["forkserver", "fork", "spawn"])
def test_a_loader_outlives_a_signal_to_all_processes(method, tmp_path):
    script = tmp_path / "load.py"
    script.write_text(SCRIPT)
    ended = subprocess.run([sys.executable, script, method], capture_output=True, text=True, timeout=300)
    assert ended.stdout.splitlines() == ["[1, 2, 3, 4, 5]", "SIGTERM"], ended.stderr

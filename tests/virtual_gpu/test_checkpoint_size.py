"""The checkpoint sizes in the manual hold on GPUs, where a stream's tensors share pinned blocks."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.virtual_gpu.marks import needs_virtual_gpus

pytestmark = [pytest.mark.processes, pytest.mark.exhaustive, needs_virtual_gpus, pytest.mark.needs("g++")]
HERE = Path(__file__).parent


@pytest.mark.parametrize("node_size", [1, 2])
def test_a_streams_checkpoint_has_the_manuals_size_and_resumes_exactly(node_size, tmp_path):
    torchrun = ["torchrun", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={2 * node_size}"]
    script = [HERE / "checkpoint_size.py", tmp_path, f"{node_size},{node_size}"]
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    ended = subprocess.run(
        [sys.executable, "-m", "tests.virtual_gpu", *torchrun, *script],
        env=os.environ | {"CUDA_VISIBLE_DEVICES": "0,1,2,3", "GLOO_SOCKET_IFNAME": "lo", "PATH": path},
        cwd=HERE.parents[1],
        capture_output=True,
        text=True,
        timeout=400,
    )
    assert not ended.returncode, ended.stderr
    assert 44 <= float(re.findall(r"takes (\S+) bytes a", ended.stdout)[0]) <= 45

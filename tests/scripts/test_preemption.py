"""The elastic torchrun recipe of docs/rented/fault_tolerance.md, with two launchers on loopback."""

import re
import shlex
import time

import psutil
import pytest

from hf_decentral.job.checkpoint.folder import lacks_averaged_weights, read_manifest
from hf_decentral.tools.bench.launch import reserve_port
from hf_decentral.tools.experiments.results import read_last_step
from tests.scripts.launches import ROOT, finish, lines, start, torchrun
from tests.warm import PYTHON

pytestmark = pytest.mark.processes


def start_host(name, port, output):
    blocks = re.findall(r"```bash\n(.*?)```", (ROOT / "docs/rented/fault_tolerance.md").read_text(), re.S)
    (recipe,) = [block for block in blocks if "--rdzv-backend" in block]
    recipe = recipe.replace("\\\n", "").replace("HOST:29400", f"127.0.0.1:{port}")
    recipe = recipe.replace("--rdzv-conf ", f"--local-addr 127.0.0.1 --rdzv-conf is_host={name == 'stays'},")
    (variable, _, *launcher), flags = map(shlex.split, recipe.split("scripts/pretrain_gpt2.py"))
    launcher = [PYTHON, "-m", "torch.distributed.run", *launcher]
    variables = dict([variable.split("=")], GLOO_SOCKET_IFNAME="lo")
    return start(launcher, output.with_name(name), *flags, f"--output_dir={output}", **variables)


@pytest.mark.exhaustive
def test_the_remaining_host_continues_from_the_step_of_the_signal(tmp_path):
    output, port = tmp_path / "out", str(reserve_port())
    output.mkdir()
    (output / "summary.json").write_text("{}")  # of an earlier run
    hosts = stays, leaves = [start_host(name, port, output) for name in ("stays", "leaves")]
    deadline = time.monotonic() + 280

    def logs():
        return "".join(path.read_text() for path in tmp_path.glob("*.log"))

    def wait_for(condition):
        while not condition():
            assert stays.poll() is None and time.monotonic() < deadline, logs()
            time.sleep(0.05)

    try:
        wait_for(lambda: "2 workers" in logs())
        joined = read_last_step(output)
        wait_for(lambda: read_last_step(output) > joined + 2)
        leaves.terminate()
        assert finish(leaves, tmp_path / "leaves")[0] != 0
        stopped = max(map(int, re.findall(r"Stopped by SIGTERM .*step_(\d+)", logs())), default=0)
        assert stopped > joined + 2, logs()
        wait_for(lambda: read_last_step(output) > stopped + 2)
        stays.terminate()
        code, text = finish(stays, tmp_path / "stays")
    finally:
        for host in hosts:
            if host.poll() is None:
                for process in (*psutil.Process(host.pid).children(recursive=True), host):
                    process.kill()
                host.wait()
    assert f"step_{stopped:08d} was written by 2 workers and is loaded by 1 worker" in text
    assert code != 0 and not (output / "summary.json").exists()
    last = read_last_step(output)
    assert [line["step"] for line in lines(output)] == list(range(1, last + 1))
    assert read_manifest(output / "checkpoints" / f"step_{last:08d}")["workers"] == 1


@pytest.mark.exhaustive
def test_gossip_stops_before_a_due_validation_and_one_worker_resumes_from_the_mean(tmp_path):
    output, flags = tmp_path / "out", ("--topology=ring", "--global_batch_size=4", "--max_steps=100000")
    stopped = 0
    for processes in (2, 1):
        launcher = start(torchrun(processes), output, *flags, "--eval_every=1", "--auto_resume")
        while read_last_step(output) < stopped + 2 and launcher.poll() is None:
            time.sleep(0.05)
        launcher.terminate()
        _, text = finish(launcher, output)
        assert read_last_step(output) >= stopped + 2, text
        stopped = read_last_step(output)
        folder = output / "checkpoints" / f"step_{stopped:08d}"
        assert read_manifest(folder)["workers"] == processes and lacks_averaged_weights(folder) == (
            processes == 2
        )
    assert [line["step"] for line in lines(output)] == list(range(1, stopped + 1))

"""One job of a real Slurm meets its time limit. `make slurm` runs check_jobs.py too."""

import subprocess

import pytest

from tests.scripts.launches import accelerate, environment
from tests.slurm.cluster import Cluster, needs_slurm
from tests.slurm.saving_loop import LOOP, SAVING

pytestmark = pytest.mark.processes


@needs_slurm
@pytest.mark.timeout(900)
def test_a_script_saves_is_requeued_and_ends_as_an_unbroken_run(tmp_path):
    with Cluster(tmp_path) as cluster:
        job = cluster.submit("train.sbatch", LOOP, "stopped", "gate")
        job.wait_for(lambda: job.log.count("waits") == 2)
        job.approach_time_limit()
        job.wait_for(lambda: job.log.count(SAVING) == 2)
        (tmp_path / "gate").touch()
        job.release_after_requeue()
        assert (job.end(), job.read("Restarts")) == ("COMPLETED", "1"), cluster.read_logs()
    assert "worker 1 of 2 on aer from step 0" in job.log and "worker 1 of 2 on aer from step 5" in job.log
    assert not job.has_traceback and "Exited with exit code" not in job.log, job.log
    unbroken = [*accelerate("decentralized_aer.yaml", 2), LOOP, "unbroken"]
    subprocess.run(unbroken, cwd=tmp_path, env=environment(DECENTRAL_HOSTS="1,1"), check=True)
    first, second = (tmp_path / name / "model" / "model.safetensors" for name in ("stopped", "unbroken"))
    assert first.read_bytes() == second.read_bytes()

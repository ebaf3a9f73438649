"""One job of a real Slurm meets its time limit. `make slurm` runs check_jobs.py too."""

import subprocess

import pytest

from tests.scripts.launches import accelerate, environment
from tests.slurm.cluster import Cluster, Job, needs_slurm
from tests.slurm.saving_loop import LOOP, SAVING

pytestmark = pytest.mark.processes


@pytest.mark.exhaustive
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


# The batch process of train.sbatch, with a step that saves at once.
ARRAY_TASK = """#!/usr/bin/env python
from hf_decentral.launch.slurm.job import SAVED_VARIABLE, SlurmJob
job = SlurmJob.from_environment()
step = f"trap 'touch ${SAVED_VARIABLE}' TERM; echo {job.workers_per_node} workers wait; sleep 600 & wait"
with job.catch_notice():
    if job.run_step(["sh", "-c", step], 1).is_saved:
        job.requeue()
"""


@needs_slurm
def test_the_last_task_of_an_array_saves_and_is_requeued_alone(tmp_path):
    (tmp_path / "task.py").write_text(ARRAY_TASK)
    with Cluster(tmp_path) as cluster:
        flags = ["--parsable", "--array=0-2", "--requeue", "--gres=gpu:1", "--open-mode=append"]
        number = cluster.run("sbatch", *flags, "task.py").stdout.strip()
        *others, last = tasks = [Job(cluster, f"{number}_{task}") for task in range(3)]
        cluster.wait_until(lambda: all("workers wait" in task.log for task in tasks))
        assert last.read("JobId") == number and "1 workers" in last.log
        cluster.run("scancel", "--batch", "--signal=USR1", last.number)
        last.wait_for(lambda: last.read("Restarts") == "1")
        assert [(task.read("JobState"), task.read("Restarts")) for task in others] == [("RUNNING", "0")] * 2
        assert not any("told to stop" in task.log for task in others)

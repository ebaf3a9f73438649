"""Train a script on all nodes of this Slurm job, and requeue the job after a save at its time limit.

    python -m hf_decentral.launch.slurm [FLAGS OF accelerate launch] SCRIPT [ITS FLAGS]

scripts/slurm/train.sbatch calls this.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from hf_decentral.errors import DecentralizedError, LaunchError, out_of_range_error
from hf_decentral.launch.slurm.job import SlurmJob
from hf_decentral.launch.slurm.node import NODE_LAUNCHER

_LIMIT_VARIABLE = "MAX_REQUEUES"


def _read_requeue_limit() -> int:
    """Return how often the job may be requeued. A script that saves but never resumes would loop forever."""
    limit = os.environ.get(_LIMIT_VARIABLE, "20")
    if not limit.isdecimal():
        raise out_of_range_error(_LIMIT_VARIABLE, limit, "a whole number, 0 or more", "correct the variable")
    return int(limit)


def train(arguments: Sequence[str]) -> None:
    """Run ``accelerate launch`` with these arguments on each node of the job."""
    from hf_decentral.job.checkpoint.launcher_files import CALL_VARIABLE, RESUME_VARIABLE

    job = SlurmJob.from_environment()
    limit = _read_requeue_limit()
    restarts = int(os.environ.get("SLURM_RESTART_COUNT", "0"))
    if restarts:  # a checkpoint that was named at submission is outdated by now
        os.environ[RESUME_VARIABLE] = "auto"
        os.environ.pop(CALL_VARIABLE, None)
    flags = [*job.build_machine_flags(job.nodes), f"--num_processes={job.nodes * job.workers_per_node}"]
    with job.catch_notice():
        result = job.run_step([sys.executable, "-m", *NODE_LAUNCHER, *flags, *arguments], job.nodes)
        if result.is_saved and restarts >= limit:
            raise LaunchError(
                f"training is saved, but the job has been requeued {restarts} times",
                f"expected it to finish within {_LIMIT_VARIABLE}={limit}",
                f"check that the script resumes, and submit it again with {RESUME_VARIABLE}=auto",
            )
        if result.is_saved:
            job.requeue()
        elif result.status:
            raise job.make_step_error(result.status)


if __name__ == "__main__":
    try:
        train(sys.argv[1:])
    except DecentralizedError as error:
        sys.exit(f"{type(error).__name__}: {error}")

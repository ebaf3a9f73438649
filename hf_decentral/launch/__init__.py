"""``hf-decentral launch``, and the commands for its runs. See docs/rented/launch.md and docs/rented/runs.md.

Imports point down this list. The modules beside the folders, such as the options, serve all of them.

    job/        the phases of a run: connect, plan, upload, start, follow, collect, release
    workers/    the worker processes of one machine
    cluster/    the launchers' shared log, admission, probes and the tunnel
    sync/       uploads of files and packages, and downloads of results
    remote/     remote machines and their records of runs
    ssh/        logins

``slurm/`` stands alone: it starts ``accelerate launch`` on the nodes of a Slurm job.
"""

SSH_TASK_FLAG = "--ssh-task"  # of `hf-decentral`; see cluster/ssh_tasks.py

"""Train inside a Slurm job that saves at its time limit and requeues itself. See docs/start/slurm.md."""

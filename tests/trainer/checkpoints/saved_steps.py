"""List the steps of a run's checkpoints."""

from pathlib import Path


def list_steps(folder):
    return sorted(int(path.name.partition("-")[2]) for path in Path(folder).glob("checkpoint-*"))

"""Write the checkpoints of an unfinished run."""

from pathlib import Path

from hf_decentral.cli.reproduce import ReproduceCommand
from hf_decentral.tools.experiments import resume


def make_state(task="gpt2", **flags):
    experiment = ReproduceCommand(task, variants="aer", output_dir=Path("out"), **flags).build_experiment()
    return experiment, resume.RunFolderState(experiment, experiment.list_jobs()[0], "2 hosts")


def save(step):
    folder = Path(f"out/aer/checkpoints/step_{step:08d}")
    folder.mkdir(parents=True)
    (folder / "decentral.json").write_text("{}")

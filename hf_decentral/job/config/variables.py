"""List this package's environment variables. docs/reference/variables.md is generated from these tables.

Each setting also has a public variable, whose name :func:`get_setting_variable` returns.
"""

from __future__ import annotations

PUBLIC = {
    "DECENTRAL_CONFIG": "The path of a YAML file of settings, with lines such as `averaging: int4`.",
    "DECENTRAL_OPTIM": "Under a launcher, the optimizer of a script that is given no `--optim`.",
    "HF_DECENTRAL_ALLOW_DIFFERENT": (
        "What may differ between machines under any launcher, separated by commas: `script`, `arguments` "
        "or `data`."
    ),
    "HF_DECENTRAL_AUTORUN": (
        "`0` turns off the startup hook, which applies settings and `--optim accumadam` to unmodified "
        "scripts."
    ),
    "HF_DECENTRAL_KEEP_NCCL": "`1` keeps NCCL between machines with a round trip of 3 ms or more.",
    "HF_DECENTRAL_KERNELS": (
        "`0` turns off all of the package's compiled kernels, those of Triton and of `torch.compile`. Plain "
        "torch then computes their results, more slowly."
    ),
    "HF_DECENTRAL_MNIST": (
        "The path of the simulator's MNIST data: an `.npz` file with the arrays `x_train`, `y_train`, "
        "`x_test` and `y_test`."
    ),
    "HF_DECENTRAL_RESUME": (
        "Resumes a Trainer script without changing it. `auto` takes the last complete checkpoint of the "
        "latest run in `output_dir`, and starts a new run if there is none. It also takes a checkpoint's "
        "path. An Accelerate loop must load that checkpoint itself, and is refused otherwise."
    ),
    "HF_DECENTRAL_RESUME_CALL": (
        "If a script calls `train()` several times, the number of the call to resume, counted from 1."
    ),
    "HF_DECENTRAL_SAVE_ON_SIGNAL": "`0` turns off the checkpoint that SIGTERM and Ctrl-C otherwise save.",
}
"""Variables that users set, and their meanings. They keep working in later releases."""

INTERNAL = {
    "DECENTRAL_DEFAULT_AVERAGING": "The launcher's default for `averaging`, if nothing names a topology.",
    "HF_DECENTRAL_BENCH": "The file to which the first worker of a benchmark writes its result.",
    "HF_DECENTRAL_DETACHED": "Is set if the run's output is read on a machine that does not train.",
    "HF_DECENTRAL_ENVIRONMENT": "The name of the Python environments that `--setup` has installed.",
    "HF_DECENTRAL_GPU": "Under `same_batch`, the GPU that a worker sees as its first.",
    "HF_DECENTRAL_LAUNCH": "The launcher's description of the machines and their links, as JSON.",
    "HF_DECENTRAL_LAUNCH_FOLDER": "A temporary folder that a machine's launcher and workers share.",
    "HF_DECENTRAL_LOG": "The run's log file.",
    "HF_DECENTRAL_LOGIN_VARIABLES": "The environment of a login shell on a remote machine, for `--on-idle`.",
    "HF_DECENTRAL_OUTPUTS": "The file in which workers list their output folders, for the download.",
    "HF_DECENTRAL_PYTHONPATH": "Folders that go before a remote machine's `PYTHONPATH`.",
    "HF_DECENTRAL_RANDOM_SEED": "Under `same_batch`, the launch's seed for Python's `random`.",
    "HF_DECENTRAL_RESTARTED": "Is set once a script has started again with the seed of its checkpoint.",
    "HF_DECENTRAL_RUNNING": "Tells a worker's child processes which script and options it runs.",
    "HF_DECENTRAL_RUN_ID": "The id of the run that a launcher on a remote machine belongs to.",
    "HF_DECENTRAL_RUN_LOCK": "The file whose lock marks the run as active.",
    "HF_DECENTRAL_SAVED": "In a Slurm job, the file that workers create once they have saved after a signal.",
    "HF_DECENTRAL_SSH": "The role of a launcher that another machine has started through ssh, as JSON.",
    "HF_DECENTRAL_TRIAL": "The folder of a trial of `compare` or `calibrate`, whose processes end with it.",
    "PYTHON_HF_DECENTRAL_SETTINGS": "The settings that DeepSpeed's launcher passes on to the other nodes.",
}
"""Variables through which the package's processes inform each other. They may change in any release."""


def get_setting_variable(setting: str) -> str:
    """Return the name of the environment variable that gives a setting its value."""
    return f"DECENTRAL_{setting.upper()}"

"""Find a worker's settings without parsing them, and pass them through DeepSpeed's launcher."""

from __future__ import annotations

import json
import os
import re
import sys
from contextlib import suppress
from pathlib import Path

from hf_decentral.hook.command import PythonCommand
from hf_decentral.hook.launcher import extract_launcher_flags, find_launcher_config, list_parent_commands

# DeepSpeed's launcher forwards only variables with certain prefixes to other nodes. PYTHON is one of those.
_FORWARDED_VARIABLE = "PYTHON_HF_DECENTRAL_SETTINGS"
_MPI_VARIABLES = "OMPI_COMM_WORLD_RANK", "PMI_RANK", "MV2_COMM_WORLD_RANK"
RESUME_VARIABLE = "HF_DECENTRAL_RESUME"
# The next three patterns match the settings that change a run by themselves, and so cause a restart. They are
# loose on purpose: a misspelt name must reach the settings parser, which reports it.
_RESTART_VARIABLE_PATTERN = re.compile("DECENTRAL_(?:METH|TOP|AV|ALG|BAL|LIGH|LOOK|OPTIM|SAME)")
_RESTART_KEY_PATTERN = re.compile(
    r"^[^#\n]*?(?<![\w-])(?:(?:hf.?)?dece[a-z]*[-_. ]?)?"
    r"(?:meth|topo|aver|algo|bala|lighth|look.?a|same.?b)[\w-]*[\"']?\s*:",
    re.I | re.M,
)
_OPTIM_KEY_PATTERN = re.compile(
    r"^[^#\n]*?(?<![\w-])(?:(?:decentral_optim\w*|optim)[\"']?\s*:|(?:decentral_)?method\W+(?i:gossip))", re.M
)
# Any other setting causes no restart, but a warning if the script never reads it.
_ANY_KEY_PATTERN = re.compile(r"^[^#\n]*\bdecentral_\w+[\"']?\s*:", re.M)
_PRINT_SETTINGS_SCRIPT = """
import json
from hf_decentral.errors import exit_without_traceback
from hf_decentral.job.config.sources import read_settings_as_variables
with exit_without_traceback():
    print(json.dumps(read_settings_as_variables()))
"""


def read_ascii_characters(path: str) -> str | None:
    """Return the ASCII characters of a UTF-8 or UTF-16 file, for searching; None if it is unreadable."""
    with suppress(OSError):
        if Path(path).is_file():  # Reading a pipe would take its content from the worker.
            text = Path(path).read_bytes().replace(b"\0", b"").decode("ascii", errors="ignore")
            return text.replace("\r", "\n")  # YAML also ends a line at a carriage return.
    return None


def is_task_of_srun_or_mpirun() -> bool:
    """Return whether one of those has started this process, or its shell, with no other launcher between."""
    if "LOCAL_RANK" in os.environ or _FORWARDED_VARIABLE in os.environ:
        return False
    # Slurm gives its variables to the shell of a batch script too, which is no step.
    is_batch_script = "SLURM_JOB_ID" in os.environ and "SLURM_STEP_ID" not in os.environ
    is_in_step = "SLURM_PROCID" in os.environ and not is_batch_script
    has_peers = os.environ.get("SLURM_NTASKS", "1") != "1"
    return (is_in_step and has_peers) or any(name in os.environ for name in _MPI_VARIABLES)


def _is_started_by_launcher() -> bool:
    if "LOCAL_RANK" in os.environ or _FORWARDED_VARIABLE in os.environ or is_task_of_srun_or_mpirun():
        return True
    # With a single process, `accelerate launch` sets no rank either, so look at the parent's command line.
    parents = list_parent_commands()
    if not parents:
        return False
    return extract_launcher_flags(*parents[0]) is not None


def list_method_variables() -> list[str]:
    """Return the variables that would change a run by themselves, if a launcher had started it."""
    return [name for name, value in os.environ.items() if value and _RESTART_VARIABLE_PATTERN.match(name)]


def find_setting_sources(is_launcher: bool = False) -> dict[str, bool]:
    """Return the variables and files that hold a worker's settings, and whether each requires a restart."""
    if not is_launcher and not _is_started_by_launcher():
        return {}

    variables = [name for name, value in os.environ.items() if value and name.startswith("DECENTRAL_")]
    requires_restart = {name: bool(_RESTART_VARIABLE_PATTERN.match(name)) for name in variables}

    paths = []
    if os.environ.get("DECENTRAL_CONFIG"):
        paths.append(os.environ["DECENTRAL_CONFIG"])
    if any(name.startswith("ACCELERATE_") for name in os.environ):
        launcher_config = find_launcher_config()
        if launcher_config is not None:
            paths.append(str(launcher_config))
    for path in paths:
        text = read_ascii_characters(path)
        # An unreadable file requires a restart too, so that the settings parser reports it.
        if text is None or _RESTART_KEY_PATTERN.search(text) or _OPTIM_KEY_PATTERN.search(text):
            requires_restart[path] = True
        elif _ANY_KEY_PATTERN.search(text):
            requires_restart[path] = False
    return requires_restart


def has_optim_setting(source: str) -> bool:
    """Return whether a variable or file of :func:`find_setting_sources` chooses the optimizer."""
    if source == "DECENTRAL_METHOD":
        return os.environ[source].strip().lower() == "gossip"
    return source == "DECENTRAL_OPTIM" or bool(_OPTIM_KEY_PATTERN.search(read_ascii_characters(source) or ""))


def is_deepspeed_runner(command: PythonCommand) -> bool:
    """Return whether a command is DeepSpeed's launcher."""
    return Path(command.program).name in ("deepspeed", "ds", "deepspeed.launcher.runner")


def pack_settings_for_nodes() -> None:
    """Put all settings into one variable that DeepSpeed's launcher forwards.

    Workers that pdsh starts on other nodes see neither our variables nor the launch file.
    """
    import subprocess

    variables = {name: value for name, value in os.environ.items() if name.startswith(RESUME_VARIABLE)}
    if find_setting_sources(is_launcher=True):
        # Reading the files needs ruamel.yaml, which this interpreter cannot import yet.
        reader = subprocess.run(
            [sys.executable, "-c", _PRINT_SETTINGS_SCRIPT], stdout=subprocess.PIPE, check=False
        )
        if reader.returncode:
            os._exit(1)  # The subprocess has printed the error.
        variables |= json.loads(reader.stdout.splitlines()[-1])
    if variables:
        # The value passes through a shell, and hexadecimal digits need no quoting.
        os.environ[_FORWARDED_VARIABLE] = json.dumps(variables).encode().hex()


def unpack_forwarded_settings() -> None:
    """Set the variables that DeepSpeed's launcher has passed on, and those that torchrun would set."""
    packed_settings = os.environ.get(_FORWARDED_VARIABLE)
    if packed_settings:
        # This node may lack the config file, and the packed settings include its content.
        os.environ.pop("DECENTRAL_CONFIG", None)
        os.environ.update(json.loads(bytes.fromhex(packed_settings)))
        os.environ[_FORWARDED_VARIABLE] = ""

    for torchrun_name, deepspeed_name in (("LOCAL_WORLD_SIZE", "LOCAL_SIZE"), ("GROUP_RANK", "CROSS_RANK")):
        if "CROSS_SIZE" in os.environ and deepspeed_name in os.environ:
            os.environ.setdefault(torchrun_name, os.environ[deepspeed_name])

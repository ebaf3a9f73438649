"""Turn the launch file of ``--config_file`` into the variables that ``accelerate launch`` would set."""

from __future__ import annotations

import json
import os
import tempfile
from pathlib import Path
from typing import Any

from hf_decentral.errors import SettingsError
from hf_decentral.job.config.launch_file import PREFIX, read_launch_file

_FLAG = "--config_file"
_TYPES = ("NO", "MULTI_CPU", "MULTI_GPU", "FSDP")
# The launcher decides these. As machine 1 of 2, Accelerate looks at no port.
_LAYOUT = {"num_machines": 2, "num_processes": 2, "machine_rank": 1, "main_process_port": 1, "gpu_ids": "all"}
_PREFIXES = ("ACCELERATE_", "FSDP_", "PARALLELISM_CONFIG_")


def read_device_variables(path: str) -> dict[str, str]:
    """Return the variables that select this machine's devices. Set them before torch looks for GPUs."""
    content = read_launch_file(Path(path), _FLAG)
    if content.get("use_cpu") or content.get("distributed_type") == "MULTI_CPU":
        return {"ACCELERATE_USE_CPU": "true"}
    ids = content.get("gpu_ids")
    if ids in (None, "all"):
        return {}
    return {
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, ids)) if isinstance(ids, list) else str(ids).strip("[]")
    }


def read_accelerate_variables(path: str) -> dict[str, str]:
    """Return the variables for the file's mixed precision, compilation and FSDP, equal on all machines."""
    content = read_launch_file(Path(path), _FLAG)
    # YAML reads an unquoted `no` as false.
    kind = content.get("distributed_type") or "NO"
    precision = content.get("mixed_precision") or "no"
    types = ("FSDP",) if content.get("fsdp_config") else _TYPES  # or that section would be ignored
    if kind not in types:
        advice = (
            "to share a model among GPUs, start from auto_fsdp.yaml, which `hf-decentral init --all` copies"
        )
        if kind == "DEEPSPEED":
            advice += "; or start this file with `accelerate launch`"
        raise SettingsError(f"{path} has distributed_type: {kind}", f"expected {' or '.join(types)}", advice)
    own = {key: value for key, value in content.items() if not str(key).startswith(PREFIX)}
    try:
        return _ask_accelerate(own | _LAYOUT | {"distributed_type": kind, "mixed_precision": precision}, path)
    except (ValueError, TypeError, AttributeError, RuntimeError) as error:
        raise SettingsError(
            f"Accelerate refuses {path}: {error}",
            "expected a file that `accelerate launch` takes",
            "fix it, or write one with `accelerate config`",
        ) from error


def _ask_accelerate(content: dict[str, Any], path: str) -> dict[str, str]:
    from accelerate.commands.launch import _validate_launch_command, launch_command_parser
    from accelerate.utils import clear_environment, prepare_multi_gpu_env

    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder, "config.json")
        copy.write_text(json.dumps(content))
        words = [_FLAG, str(copy), "--num_cpu_threads_per_process=1", os.devnull]
        try:
            arguments = _validate_launch_command(launch_command_parser().parse_args(words))[0]
        except ValueError as error:
            raise ValueError(str(error).replace(str(copy), path)) from error
    with clear_environment():
        return {k: v for k, v in prepare_multi_gpu_env(arguments).items() if k.startswith(_PREFIXES)}

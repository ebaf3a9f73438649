"""Start the pretraining script as a user does, with a launcher, and with the smallest model there is."""

from __future__ import annotations

import importlib.util
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import patch

import psutil
import pytest
import yaml

from hf_decentral.errors import DecentralizedError
from tests.warm import PYTHON

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = ROOT / "scripts" / "pretrain_gpt2.py"
CONFIGS = ROOT / "accelerate_configs"
SMALL = [
    *("--n_layer=1", "--n_head=2", "--n_embd=16", "--block_size=16", "--batch_size=2", "--tokenizer=bpe:300"),
    *("--eval_contexts=16", "--log_every=1", "--eval_every=0", "--warmup_steps=2"),
]


def write_config(path: Path, shipped: str, settings: dict[str, Any] | None = None, **lines: Any) -> Path:
    """Write a shipped config file with other ``lines``, and with ``settings`` instead of its own."""
    content = yaml.safe_load((CONFIGS / shipped).read_text()) | lines
    if settings is not None:
        content["mpirun_config"] = {f"decentral_{name}": value for name, value in settings.items()}
    path.write_text(yaml.safe_dump(content, sort_keys=False))
    return path


def write_cpu_config(folder: Path) -> Path:
    """Write a config file for two gossiping workers that see no GPU. The launcher insists on two ids."""
    path = folder / "two_cpus.yaml"
    return write_config(path, "decentralized_aer.yaml", num_processes=2, use_cpu=True, gpu_ids="-1,-1")


def write_int4_config(folder: Path, shipped: str, **lines: Any) -> Path:
    """Write a shipped config file, set to All-Reduce in 4 bits."""
    settings = {"topology": "allreduce", "averaging": "int4"}
    return write_config(folder / "int4.yaml", shipped, settings, **lines)


def write_sharded_config(folder: Path) -> Path:
    """Write a config file for All-Reduce in 4 bits between two nodes that FSDP2 shards, in bf16."""
    fsdp = yaml.safe_load((CONFIGS / "auto_fsdp.yaml").read_text())["fsdp_config"]
    fsdp["fsdp_cpu_ram_efficient_loading"] = True
    return write_int4_config(folder, "auto_fsdp.yaml", mixed_precision="bf16", fsdp_config=fsdp)


def accelerate(config: str | Path, processes: int | None = None) -> list[str]:
    """The stock ``accelerate launch`` with one of the project's files, or one at an absolute path."""
    words = [PYTHON, "-m", "accelerate.commands.launch", "--config_file", str(CONFIGS / config)]
    return words if processes is None else [*words, "--num_processes", str(processes)]


def torchrun(processes: int) -> list[str]:
    return [PYTHON, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={processes}"]


def environment(**extra: str) -> dict[str, str]:
    """This process's environment, without what a launcher above the tests may have set."""
    dropped = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT")
    results = {
        name: value
        for name, value in os.environ.items()
        if name not in dropped and not name.startswith(("ACCELERATE_", "DECENTRAL_"))
    }
    return {**results, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "CUDA_VISIBLE_DEVICES": "", **extra}


def start(launcher: list[str], output: Path, *arguments: str, **extra: str) -> subprocess.Popen[str]:
    """Start the script, with its words in ``output.log``."""
    return begin([*launcher, str(SCRIPT), *SMALL, f"--output_dir={output}", *arguments], output, **extra)


def begin(words: list[str], output: Path, **extra: str) -> subprocess.Popen[str]:
    """Start a program in a session of its own, as a terminal would; what it says goes to ``output.log``."""
    with output.with_suffix(".log").open("w") as log:
        return subprocess.Popen(
            words, stdout=log, stderr=log, text=True, env=environment(**extra), start_new_session=True
        )


def finish(process: subprocess.Popen[str], output: Path, seconds: float = 150) -> tuple[int, str]:
    """Exit code and words of a run; if it does not end by itself, end what it started, and fail."""
    family = [process, *psutil.Process(process.pid).children(recursive=True)]
    try:
        code = process.wait(seconds)
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            for one in family[1:]:
                if one.is_running():
                    one.kill()
            process.wait()
    return code, output.with_suffix(".log").read_text()


def run(launcher: list[str], output: Path, *arguments: str, **extra: str) -> dict[str, Any]:
    """Run the script to its end and give back its summary."""
    return summary_of(start(launcher, output, *arguments, **extra), output)


def summary_of(process: subprocess.Popen[str], output: Path) -> dict[str, Any]:
    """The summary that a program wrote, which must end well."""
    code, text = finish(process, output)
    assert code == 0, text
    summary: dict[str, Any] = json.loads((output / "summary.json").read_text())
    return summary


def script(name: str = "pretrain_gpt2") -> ModuleType:
    """The script as a module, for what ends before it trains and needs no process of its own."""
    place = importlib.util.spec_from_file_location(name, SCRIPT.with_stem(name))
    assert place is not None and place.loader is not None
    module = importlib.util.module_from_spec(place)
    sys.modules[name] = module  # dataclasses look their module up
    place.loader.exec_module(module)
    return module


def set_up_pretraining(*arguments: str) -> Any:
    """Run the pretraining script in this process up to its first step, and return its harness."""

    from hf_decentral.tools.experiments import PretrainingHarness

    class Ready(Exception):
        pass

    def stop(harness):
        raise Ready(harness)

    with patch.object(PretrainingHarness, "steps", stop), pytest.raises(Ready) as caught:
        script().main([*SMALL, *arguments])
    return caught.value.args[0]


def refused(output: Path, *arguments: str) -> str:
    """What the script says instead of training, in this process."""
    from accelerate.state import AcceleratorState, GradientState, PartialState

    for state in (AcceleratorState, GradientState, PartialState):
        state._reset_state()
    try:
        with pytest.raises(DecentralizedError) as caught:
            script().main([*SMALL, f"--output_dir={output}", *arguments])
    finally:
        for state in (AcceleratorState, GradientState, PartialState):
            state._reset_state()
    return str(caught.value)


def lines(output: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (output / "metrics.jsonl").read_text().splitlines()]


def workers_of(process: subprocess.Popen[str]) -> dict[int, psutil.Process]:
    """The workers that a launcher started, by rank."""
    values = {}
    for child in psutil.Process(process.pid).children(recursive=True):
        rank = child.environ().get("RANK")
        if rank is not None and str(SCRIPT) in child.cmdline():
            values[int(rank)] = child
    return values

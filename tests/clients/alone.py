"""Run a script of ``habits`` on two emulated machines and alone, and list how the runs differ."""

import random
import re
import shutil
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from tests import warm
from tests.clients.rig import are_equal, measure_error, select_figures
from tests.launch.rig import Machines

SCRIPTS = {path.stem: path for path in sorted(Path(__file__).with_name("habits").glob("*.py"))}
EXACT = "--same-batch --averaging plain"
ROUNDING = 1e-4


class Run(NamedTuple):
    """How the script ended on one machine, and what ``probe.py`` recorded there."""

    folder: Path
    status: int
    output: str
    trainings: list
    values: list


def finish(started, folder):
    status, path = started.end(), folder / ".probe/results.pt"
    results = {"trainings": [], "values": []}
    if path.exists():
        results = torch.load(path, "cpu", weights_only=False)
    return Run(folder, status, started.output, **results)


def write_random_state(folder, seed):
    """Make ``probe.py`` begin the script in a folder with the random state of a seed."""
    python_state = random.Random(seed).getstate()
    numpy_state = np.random.RandomState(seed).get_state()
    torch_state = torch.Generator().manual_seed(seed).get_state()
    torch.save((python_state, numpy_state, torch_state, []), folder / ".probe/random.pt")


def run_script(name, flags, downloads, folder, python=warm.PYTHON):
    """Return the run alone, and each machine's run under ``hf-decentral launch FLAGS``."""
    with Machines(folder, python=python) as machines:
        for disk in (*machines.folders, folder / "alone"):
            shutil.copytree(downloads, disk, dirs_exist_ok=True)
            shutil.copy(SCRIPTS[name], disk / "train.py")
            (disk / ".probe").mkdir()
        if "--same-batch" not in flags:
            # Each machine gets its own state, as under DDP, but the same one in every test run.
            for seed, disk in enumerate(machines.folders):
                write_random_state(disk, seed)
        runs = list(map(finish, machines.launch_all(f"{flags} train.py"), machines.folders))
        with suppress(FileNotFoundError):  # the launch failed before the script started
            shutil.copy(runs[0].folder / ".probe/random.pt", folder / "alone/.probe")
        alone = finish(machines.start(0, ["env", "--chdir=../alone", python, "train.py"]), folder / "alone")
    assert alone.status == 0, f"the script fails alone:\n{alone.output[-3000:]}"
    assert alone.trainings
    return alone, runs


def run_script_on_gpus(name, flags, downloads, folder, python):
    """Return the run alone on a virtual GPU, and that of one machine with two.

    bitsandbytes has no kernels for virtual GPUs, so the script runs without its quantization and optimizers.
    """
    source = re.sub(r"BitsAndBytesConfig\(.*?\)", "None", SCRIPTS[name].read_text())
    source = re.sub(r'optim="\w*adamw_\d+bit"', 'optim="adamw_torch"', source)
    with Machines(folder, 1, python=python) as machines:
        (shared,) = machines.folders
        for disk in (shared, folder / "alone"):
            shutil.copytree(downloads, disk, dirs_exist_ok=True)
            (disk / "train.py").write_text(source)
            (disk / ".probe").mkdir()
        run = finish(machines.launch(0, f"--machines 1 {flags} train.py", CUDA_VISIBLE_DEVICES="0,1"), shared)
        with suppress(FileNotFoundError):
            shutil.copy(shared / ".probe/random.pt", folder / "alone/.probe")
        command = ["env", "--chdir=../alone", python, "train.py"]
        alone = finish(machines.start(0, command, CUDA_VISIBLE_DEVICES="0"), folder / "alone")
    assert alone.status == 0, f"the script fails alone:\n{alone.output[-3000:]}"
    assert alone.trainings
    return alone, [run]


def flatten(value, path=""):
    """Yield the path and value of each number or string, except for times."""
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, dict | list):
        for key, item in select_figures(value).items() if isinstance(value, dict) else enumerate(value):
            yield from flatten(item, f"{path}/{key}")
    else:
        yield path, value


def compare_values(what, values, expected, tolerance):
    """Yield the first difference of each figure. The launcher may log further figures."""
    found, differences = dict(flatten(values)), {}
    for path, value in flatten(expected):
        is_number = isinstance(value, int | float)
        wanted = pytest.approx(value, rel=tolerance, abs=tolerance / 10) if is_number else value
        if found.get(path) != wanted:
            differences.setdefault(
                re.sub(r"/\d+", "", path), f"{what}{path}: {found.get(path)}, alone {value}"
            )
    yield from differences.values()
    if extra := [
        path for path in found.keys() - dict(flatten(expected)).keys() if re.search(r"/(\d+|step)$", path)
    ]:
        yield f"{what}: more entries than alone, such as {min(extra)}"


def list_files(folder):
    """Return a run's files, without the parts of their names that hold the time, host or rank."""
    names = (str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file())
    return {re.sub(r"(?<=/runs/).*|(?<=rng_state)_0", "", name) for name in names if not name.startswith(".")}


def compare_files(folder, expected, tolerance):
    found, wanted = list_files(folder), list_files(expected)
    if missing := wanted - found:
        yield f"files: missing {sorted(missing)}"
    if extra := {name for name in found - wanted if name.endswith("trainer_state.json")}:
        yield f"files: further checkpoints {sorted(extra)}"
    for name in sorted(name for name in found & wanted if name.endswith(".safetensors")):
        try:
            torch.testing.assert_close(
                load_file(folder / name), load_file(expected / name), rtol=tolerance, atol=tolerance / 100
            )
        except AssertionError:
            yield f"files: other weights in {name}"


def compare_statuses(runs):
    for run in runs:
        if run.status:
            yield f"status: {run.status} in {run.folder}\n{run.output[-3000:]}"


def compare_replicas(runs):
    for first, second in zip(runs[0].trainings, runs[-1].trainings, strict=False):
        if not are_equal(first["weights"], second["weights"]):
            yield "weights: the machines differ"


def compare_exactly(alone, runs, tolerance=ROUNDING):
    """Yield the differences in status, weights, logs, recorded values and the first machine's files."""
    yield from compare_statuses(runs)
    first = runs[0]
    # A script that fails after training still has weights and a log to compare.
    for training, expected in zip(first.trainings, alone.trainings, strict=not first.status):
        if first.status and not any("train_loss" in line for line in training["log"]):
            return
        if (
            not (error := measure_error(training["weights"], expected["weights"], expected["start"]))
            <= tolerance
        ):
            yield f"weights: error {error:.2g}"
        yield from compare_values("log", training["log"], expected["log"], tolerance)
    yield from compare_replicas(runs)
    if not first.status:
        yield from compare_values("values", first.values, alone.values, tolerance)
        yield from compare_files(first.folder, alone.folder, tolerance)


def compute_move(training):
    return torch.cat(
        [(training["weights"][name] - start).float().flatten() for name, start in training["start"].items()]
    )


def compare_roughly(alone, runs):
    """Yield the differences in status, in the weights' direction, and in the files outside checkpoints."""
    if failures := list(compare_statuses(runs)):
        yield from failures
        return
    yield from compare_replicas(runs)
    for training, expected in zip(runs[0].trainings, alone.trainings, strict=True):
        if not (cosine := torch.cosine_similarity(compute_move(training), compute_move(expected), 0)) > 0:
            yield f"weights: moved another way, with a cosine of {cosine:.2f}"
    missing = list_files(alone.folder) - list_files(runs[0].folder)
    if missing := sorted(name for name in missing if "checkpoint-" not in name):
        yield f"files: missing {missing}"


def require_none(differences):
    if report := "\n".join(differences):
        pytest.fail(report, pytrace=False)

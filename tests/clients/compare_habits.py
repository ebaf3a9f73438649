"""Scripts that were written for one GPU train on two machines, and on two virtual GPUs, as they do alone."""

import os
from functools import partial
from unittest.mock import patch

import pytest

from tests import warm
from tests.clients.alone import (
    EXACT,
    SCRIPTS,
    compare_exactly,
    compare_roughly,
    compute_move,
    require_none,
    run_script,
    run_script_on_gpus,
)
from tests.clients.downloads import write_downloads
from tests.launch.rig import needs_namespaces
from tests.virtual_gpu.build import build_extension
from tests.virtual_gpu.events import MARK
from tests.virtual_gpu.marks import needs_virtual_gpus

pytestmark = [needs_namespaces, pytest.mark.processes]
# What the refusal of --same-batch must name. Without the flag, both need DDP's habits.
REFUSED = {"course_loop": "--same-batch", "book_distillation": "balance_loss"}
TRAINERS = [name for name in SCRIPTS if name not in REFUSED]
INEXACT = {"defaults": "", "gossip": "--same-batch --optim accumadam"}
# These split or shuffle their data without a seed, which only --same-batch supplies.
UNSEEDED = ["alpaca", "blog_dpo", "kaggle_choices", "pitfall_unseeded_split"]
UNSEEDED += ["peft_images", "peft_new_tokens", "peft_prompt_tuning"]
# Without --same-batch only the first worker gets the result of a search, as under DDP.
DIRECTIONS = [("defaults", name) for name in TRAINERS if name not in (*UNSEEDED, "pitfall_search")]
DIRECTIONS += [("gossip", name) for name in TRAINERS]


@pytest.fixture(scope="module", autouse=True)
def without_hub_kernels():
    """On a GPU the newest transformers downloads CUDA kernels, which a virtual GPU could not run."""
    with patch.dict(os.environ, USE_HUB_KERNELS="0"):
        yield


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    python = warm.start_server(warm.FOLDER / f"habits-{os.getpid()}", "tests.clients.server")
    return partial(run_script, downloads=write_downloads(tmp_path_factory.mktemp("downloads")), python=python)


@pytest.fixture(scope="module")
def run_on_gpus(tmp_path_factory):
    build_extension()
    python = warm.start_server(warm.FOLDER / f"habits-gpu-{os.getpid()}", "tests.virtual_gpu.server")
    downloads = write_downloads(tmp_path_factory.mktemp("downloads"))
    return partial(run_script_on_gpus, downloads=downloads, python=python)


@needs_virtual_gpus
@pytest.mark.needs("g++")
@pytest.mark.parametrize("name", [name for name in SCRIPTS if not name.startswith("pitfall_")])
def test_two_gpus(run_on_gpus, name, tmp_path):
    flags = f"{EXACT} --set balance_loss=mean_over_rows" if name == "book_distillation" else EXACT
    alone, (machine,) = run_on_gpus(name, flags, folder=tmp_path)
    if name == "course_loop":
        assert REFUSED[name] in machine.output.partition("The run has failed")[2]
        return
    compare = compare_roughly if name == "alpaca" else compare_exactly
    require_none(compare(alone, [machine]))
    assert "shared by all workers" in machine.output
    assert MARK not in machine.output and "ended a worker" not in machine.output, machine.output


@pytest.mark.parametrize("name", [name for name in TRAINERS if name != "alpaca"])
def test_exact(run, name, tmp_path):
    require_none(compare_exactly(*run(name, EXACT, folder=tmp_path)))


def test_exact_mode_shows_the_batch_of_a_script_that_divides_it_by_the_workers(run, tmp_path):
    """Such a script was written for DDP, and has halved its batch before the launcher can see it."""
    alone, machines = run("alpaca", EXACT, folder=tmp_path)
    require_none(compare_roughly(alone, machines))
    assert "8 samples (batch size 4 x gradient accumulation 2)" in machines[0].output
    assert "divides its batch by WORLD_SIZE, leave out --same-batch" in machines[0].output


def test_exact_once_the_loss_is_declared(run, tmp_path):
    flags = f"{EXACT} --set balance_loss=mean_over_rows"
    require_none(compare_exactly(*run("book_distillation", flags, folder=tmp_path)))


@pytest.mark.parametrize(("mode", "name"), DIRECTIONS)
def test_direction(run, mode, name, tmp_path):
    require_none(compare_roughly(*run(name, INEXACT[mode], folder=tmp_path)))


@pytest.mark.parametrize("name", UNSEEDED)
def test_the_defaults_refuse_data_that_differs_between_the_machines(run, name, tmp_path):
    machines = run(name, INEXACT["defaults"], folder=tmp_path)[1]
    for machine in machines:
        assert machine.status != 0
        assert "seed every shuffle and split" in machine.output
    # The second machine's weights do change, since it gets the first one's.
    assert not any(compute_move(training).any() for training in machines[0].trainings)


@pytest.mark.parametrize("name", REFUSED)
def test_exact_mode_refuses_before_the_first_step(run, name, tmp_path):
    for machine in run(name, EXACT, folder=tmp_path)[1]:
        assert machine.status != 0
        assert REFUSED[name] in machine.output.partition("The run has failed")[2]
        assert not any(compute_move(training).any() for training in machine.trainings)

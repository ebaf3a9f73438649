"""Every task of transformers' Auto classes trains and evaluates under the launcher as under stock DDP."""

import pytest
import transformers

from tests.clients.rig import MODES, check_weights, list_selected, measure_error, open_runs
from tests.clients.tasks import LEFT_OUT, TASKS
from tests.launch.rig import needs_namespaces

# Each job has its own deadline.
pytestmark = [needs_namespaces, pytest.mark.processes, pytest.mark.timeout(0)]
# Mask2Former's loss samples points. Its collective makes the first step start again, with other samples.
RESAMPLED = {("UniversalSegmentation", "exact"): 0.3}


@pytest.fixture(scope="module")
def runs(request, tmp_path_factory):
    jobs = [("train", cell) for cell in list_selected(request, "cell")]
    with open_runs(tmp_path_factory.mktemp("tasks"), "tests.clients.tasks") as runs:
        for mode in list_selected(request, "mode"):
            runs.run(mode, MODES[mode].flags, jobs)
        runs.run("stock", "", jobs)
    return runs


def test_no_auto_class_is_left_out_without_a_reason():
    classes = {name for name in dir(transformers) if name.startswith(("AutoModel", "AutoBackbone"))}
    tested = {f"AutoModelFor{task}" for task in TASKS}
    assert classes - tested == LEFT_OUT.keys()


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("cell", TASKS)
def test_training(runs, cell, mode, record_property):
    stock, _ = runs.load("stock", "train", cell)
    first, second = runs.load(mode, "train", cell)
    start = stock["start"]
    assert measure_error(second["weights"], first["weights"], start) == 0
    record_property("error", measure_error(first["weights"], stock["weights"], start))
    tolerance = RESAMPLED.get((cell, mode), MODES[mode].tolerance)
    check_weights(first["weights"], stock["weights"], start, tolerance)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("cell", TASKS)
def test_evaluation(runs, cell, mode):
    runs.check_evaluation(mode, cell)

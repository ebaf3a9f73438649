"""A step that only some workers skip still takes its turn, and one that all skip takes none."""

import logging
import os

import pytest
import torch

from hf_decentral.sync.handlers import deadlocks
from tests.plugin import branching_loops as loops
from tests.plugin.branching_loops import SKIPS, STEPS, STREAM, train, train_and_resume, train_gan
from tests.processes import outcomes, run, run_cases

pytestmark = pytest.mark.processes

EXCHANGES = {
    "stream": STREAM,
    "aer": {"topology": "aer"},
    "ring": {"topology": "ring", "logs": True},
    "bf16": {"averaging": "bf16", "order": "atc", "logs": True},
    "compressed": {"topology": "ring", "averaging": "choco(int4)"},
    "auto": {"topology": "auto"},
    "allreduce": {"topology": "allreduce"},
    "split": {"topology": "allreduce", "averaging": "split"},
}
# DDP's nodes have two processes, and GPUs are four workers.
USUAL = {("DDP", "stream"), ("FSDP1", "bf16"), ("FSDP2", "stream"), ("GPUs", "aer"), ("GPUs", "compressed")}
USUAL |= {("DDP", "auto"), ("DDP", "split")}
CELLS = [(library, name) for library in ("DDP", "FSDP1", "FSDP2", "GPUs") for name in EXCHANGES]
# The first is the stock job, and the second repeats DDP's cell.
RARE = [cell for cell in CELLS if cell not in {*USUAL, ("FSDP1", "allreduce"), ("GPUs", "split")}]
KEPT = [step for step in range(STEPS) if step not in SKIPS]
UNMODIFIED = loops.train_unmodified
# On two processes.
LOOPS = {
    "one spike": (train, {"skips": (9,), "steps": range(24), **STREAM}),
    "logged": (train, {"body": loops.step_and_log, **STREAM}),
    "explicit": (train, {"body": loops.step_without_gradients, **STREAM}),
    "all skip": (train, {"body": loops.step_and_log, "who": None, **STREAM}),
    "left out": (train, {"steps": KEPT, **STREAM}),
    "accumulation": (train, {"body": loops.step_and_log, "accumulation": 3, "who": 0}),
    "early collectives": (train, {"body": loops.gather_before_step, "order": "atc"}),
    "overflow": (train, {"body": loops.overflow, "has_scaler": True, **STREAM}),
    "unequal passes": (train, {"body": loops.accumulate_unequally, "skips": ()}),
    "switch": (train, {"topology": "then(ring, 7, allreduce)", "skips": (0, 5, 6)}),
    "GAN": (train_gan, {}),
    "GAN with one pass": (train_gan, {"shares_pass": True, "order": "atc", "who": 0, "skips": SKIPS[1:]}),
    "unknown order": (train_gan, {"shares_pass": True, "period": 1, "skips": (0, 1, 2), "order": "atc"}),
    "GAN without skips": (train_gan, {"skips": ()}),
    "unmodified": (UNMODIFIED, {"clears_first": True, "who": 0}),
    "unmodified stream": (UNMODIFIED, {"clears_first": True, **STREAM}),
    "saves alone": (loops.save_alone, {"skips": (), "comm_timeout": 12}),
}
# Loops whose workers all take the same steps, after different numbers of backward passes.
EXTRA_PASSES = {
    f"{loop.__name__}, {use}": (loop, {"use": use, **options})
    for loop in (loops.probe_gradient, loops.count_taken_steps)
    for use, options in {"evaluate": STREAM, "save": {}, "save alone": {"comm_timeout": 8}}.items()
}
# On two nodes of two processes.
NODE_LOOPS = {
    "unmodified nodes": (UNMODIFIED, {"is_main_late": True, **STREAM}),
    "late reader": (
        loops.read_behind_the_others,
        {"library": "GPUs", "topology": "ring", "comm_timeout": 15},
    ),
    "ZeRO": (train, {"library": "ZeRO", "body": loops.step_engine, **STREAM}),
}


def launch(processes, folder, cases):
    calls = {name: (folder / str(number), *case) for number, (name, case) in enumerate(cases.items())}
    return run_cases(processes, loops.run_case, calls)


def list_cases(cells):
    return {cell: (train_and_resume, {"library": cell[0], **EXCHANGES[cell[1]]}) for cell in cells}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    on_nodes = launch(4, tmp_path_factory.mktemp("nodes"), list_cases(sorted(USUAL)) | NODE_LOOPS)
    return on_nodes | launch(2, tmp_path_factory.mktemp("pair"), LOOPS | EXTRA_PASSES)


def assert_equal(weights, expected):
    torch.testing.assert_close(weights, expected, atol=0, rtol=0)  # NaN equals nothing


def assert_close_to(weights, expected):
    """A read does not wait for an empty turn, so it may lack a step of about 0.01 for each weight."""
    for name in expected or ():
        assert weights is None or (weights[name] - expected[name]).abs().mean() < 0.02


def check_one_model(processes, turns, assert_evaluated=assert_equal):
    for own in processes:
        assert own["turns"] == turns
        assert_equal(own["weights"], processes[0]["weights"])
        assert_equal(own.get("saved", own["weights"]), own["weights"])
        assert_close_to(own.get("saved early"), own["weights"])
        assert_evaluated(own.get("evaluated"), processes[0].get("evaluated"))


@pytest.mark.exhaustive
def test_a_reader_that_lacks_turns_is_answered_before_one_that_is_ahead(results):
    check_one_model(results["late reader"], [4])


def check_cell(processes, exchange):
    gossips = EXCHANGES[exchange].get("topology") != "allreduce"
    check_one_model(processes, [STEPS] * gossips)
    assert processes[0]["empty turns"] == 0
    assert sum("skipped an optimizer step" in str(own["warnings"]) for own in processes) == gossips
    for own in processes:
        if exchange == "auto":
            assert own["averaging"].startswith("stream")
        elif exchange == "allreduce":  # on four processes its resume rounds differently, also without skips
            torch.testing.assert_close(own["resumed"], own["weights"], atol=1e-7, rtol=0)
        else:
            assert_equal(own["resumed"], own["weights"])


@pytest.mark.exhaustive
@pytest.mark.parametrize("cell", sorted(USUAL), ids=" ".join)
def test_a_loop_evaluates_saves_and_resumes_after_skips(results, cell):
    check_cell(results[cell], cell[1])


@pytest.mark.exhaustive
@pytest.mark.parametrize("cell", RARE, ids=" ".join)
def test_every_other_library_and_exchange(cell, tmp_path):
    check_cell(launch(4, tmp_path, list_cases([cell]))[cell], cell[1])


@pytest.mark.exhaustive
def test_a_stream_with_one_spike_finishes(results):
    check_one_model(results["one spike"], [24])
    assert [own["empty turns"] for own in results["one spike"]] == [0, 1]


@pytest.mark.exhaustive
def test_an_empty_turn_equals_a_step_without_gradients(results):
    check_one_model(results["logged"] + results["explicit"], [STEPS])


@pytest.mark.exhaustive
def test_a_step_that_all_skip_takes_no_turn(results):
    check_one_model(results["all skip"] + results["left out"], [len(KEPT)])


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["accumulation", "early collectives", "switch", "ZeRO"])
def test_other_loops_finish(results, name):
    check_one_model(results[name], [STEPS])


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["GAN", "GAN with one pass"])
def test_each_optimizer_keeps_its_own_number_of_turns(results, name):
    check_one_model(results[name], [5, STEPS])
    assert sorted(own["empty turns"] for own in results[name]) == [0, len(SKIPS) - (name != "GAN")]


@pytest.mark.exhaustive
def test_a_skip_before_the_optimizers_order_is_known_costs_at_most_one_more_turn(results):
    check_one_model(results["unknown order"], [STEPS + 1, STEPS])


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["unmodified", "unmodified stream", "unmodified nodes"])
def test_an_unmodified_loop_evaluates_and_saves_the_common_model(results, name):
    check_one_model(results[name], [STEPS], assert_close_to)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "turns"),
    [
        ("overflow", [STEPS]),
        ("unequal passes", [STEPS]),
        ("GAN without skips", [5, STEPS]),
        ("saves alone", [4]),
    ],
)
def test_what_only_resembles_a_skip_takes_no_empty_turn(results, name, turns):
    check_one_model(results[name], turns)
    assert not any(own["empty turns"] for own in results[name])


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", EXTRA_PASSES)
def test_one_workers_extra_passes_take_no_turn_at_an_evaluation_or_save(results, name):
    check_one_model(results[name], [STEPS])
    for own in results[name]:
        assert not own["empty turns"]


def run_watched_loop(rank, log, options):
    os.environ["MASTER_ADDR"] = "127.0.0.1"
    os.environ["LOCAL_WORLD_SIZE"] = os.environ["WORLD_SIZE"]
    deadlocks._PERIOD_SECONDS = 0.1
    deadlocks.logger.addHandler(logging.FileHandler(log))
    return loops.skip_with_continue(comm_timeout=60, **options)


UNCOUNTED_SKIPS = {
    "waits for a round": {"logs": False},
    "waits for a collective": {"logs": True},
    "stream": {"logs": False, **STREAM},
    "nodes": {"logs": False, "hosts": "2,2", **STREAM},
}


@pytest.mark.ci_cells("waits *")
@pytest.mark.parametrize("name", UNCOUNTED_SKIPS)
def test_a_loop_that_cannot_finish_after_an_uncounted_skip_names_that_step(name, tmp_path):
    processes = 4 if name == "nodes" else 2
    ended = outcomes(processes, run_watched_loop, tmp_path / "log", UNCOUNTED_SKIPS[name])
    assert all(outcome.exit_code for outcome in ended)
    error = (tmp_path / "log").read_text()
    assert "has skipped step 3," in error and "Count skipped steps too" in error


def test_workers_may_wait_long_for_each_other_after_a_skip(tmp_path):
    processes = run(2, run_watched_loop, tmp_path / "log", {"logs": True, "pause": 1.0})
    check_one_model(processes, [9])

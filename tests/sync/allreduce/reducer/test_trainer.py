"""Under ``same_batch`` a Trainer ends at the weights of the script alone, however it computes gradients."""

import os

import pytest
import torch
from accelerate import ParallelismConfig

from hf_decentral import DecentralizedError
from tests import processes
from tests.cells import both_parts
from tests.features.elastic import hosts
from tests.sync.allreduce.reducer.habits import HABITS, make_trainer, measure_error, run_alone, train
from tests.versions import needs_fsdp_on_cpus

pytestmark = pytest.mark.processes
# The largest error of each format. Five steps leave much of a coarse format's gradients in its residuals.
FORMATS = {"plain": 1e-5, "int8": 0.01, "bf16": 0.01, "auto": 0.1, "int4": 0.1, "int1": 0.5, "subbit": 0.9}
HARDEST = "InnerModel", "ReentrantAndEverDeeper", "RarelyUsedLayer", "Unfreezes", "WeightsOutside"
CASES = [(name, code) for code in FORMATS for name in (HABITS if code in ("plain", "int8") else HARDEST)]
IN_CI = [
    case for case in CASES if case[1] == "plain" or case[0] == "Unfreezes" or case == ("InnerModel", "int4")
]
# Without clipping, the mean of SGD's steps is the step for the mean gradient.
LINEAR = {"optim": "sgd", "learning_rate": 0.02, "weight_decay": 0.0, "max_grad_norm": 1e9}
SECOND_OPTIMIZER = {"SecondOptimizer": (1, "64 parameters outside the model")}


def run_habit(rank, folder, name, ours, has_views=False):
    trainer = make_trainer(folder, name, ours)
    trainer.accelerator.ddp_handler.gradient_as_bucket_view = has_views
    return train(trainer)


def run_all(workers, folder, ours, has_views=False):
    return processes.run_cases(workers, run_habit, {n: (str(folder), n, ours, has_views) for n in HABITS})


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    return processes.run(1, run_alone, str(tmp_path_factory.mktemp("alone")), {})[0]


def assert_follows(workers, alone, tolerance, name):
    assert all(torch.equal(run["weights"], workers[0]["weights"]) for run in workers), name
    assert measure_error(workers[0], alone) <= tolerance, name
    torch.testing.assert_close(workers[0]["logs"], alone["logs"], rtol=10 * tolerance, atol=0)


@both_parts
def test_two_machines_follow_the_script_alone_in_every_format(alone, in_ci, tmp_path):
    chosen = [case for case in CASES if (case in IN_CI) == in_ci]
    cases = {case: (str(tmp_path), case[0], {"averaging": case[1], "hosts": "1,1"}) for case in chosen}
    for (name, code), workers in processes.run_cases(2, run_habit, cases).items():
        assert_follows(workers, alone[name], FORMATS[code], (name, code))


def test_one_launched_worker_equals_the_script_alone(alone, tmp_path):
    for name, workers in run_all(1, tmp_path, {"averaging": "auto"}).items():
        assert_follows(workers, alone[name], 0, name)


@pytest.mark.exhaustive
def test_three_unequal_workers_whose_gradients_are_views_of_the_buckets(alone, tmp_path):
    for name, workers in run_all(3, tmp_path, {"balance": "2,1,1"}, has_views=True).items():
        assert_follows(workers, alone[name], FORMATS["plain"], name)


def resume(rank, folder, name):
    def run(checkpoint):
        ours = {"averaging": "int4", "hosts": "1,1"}
        return train(make_trainer(folder, name, ours, save_strategy="steps", save_steps=3), checkpoint)

    assert torch.equal(run(None)["weights"], run(f"{folder}/checkpoint-3")["weights"])


@pytest.mark.exhaustive
def test_a_resumed_run_equals_the_undisturbed_one(tmp_path):
    names = "InnerModel", "Reentrant", "RarelyUsedLayer", "Unfreezes", "AlternatesLayers"
    processes.run_cases(2, resume, {name: (str(tmp_path / name), name) for name in names})


def train_or_stop(trainer):
    try:
        return train(trainer)
    except DecentralizedError as error:
        return trainer.state.global_step, str(error)


def run_elastic(rank, store, folder):
    hosts.as_under_torchrun()
    os.environ["DECENTRAL_SLOTS"], results = "2", {}
    for name in (*HARDEST, "PartsOfTheModel", "SecondOptimizer"):
        hosts.start_lighthouse(rank, store)
        results[name] = train_or_stop(trainer := make_trainer(f"{folder}/{name}{rank}", name, {}))
        store.set(f"{name}{rank}", "")
        store.wait([f"{name}0", f"{name}1"])
        trainer.plugin.handler.leave()
    return results


def assert_follow_or_stop(results, alone, tolerance, stops):
    """Check each habit's workers; ``stops`` has the steps that they finish, and the cause that they name."""
    for name, workers in results.items():
        if name in stops:
            steps, cause = stops[name]
            assert all(done == steps and cause in error for done, error in workers), (name, workers)
        else:
            assert torch.equal(workers[0]["weights"], workers[1]["weights"]), name
            assert measure_error(workers[0], alone[name]) <= tolerance, name


@pytest.mark.exhaustive
@pytest.mark.python313
def test_elastic_machines_follow_or_stop_before_a_wrong_step(alone, tmp_path):
    first, second = hosts.run(2, run_elastic, str(tmp_path))
    stops = {"Unfreezes": (2, "unfrozen"), "WeightsOutside": (0, "8 are in prepared models")}
    results = {name: (first[name], second[name]) for name in first}
    assert_follow_or_stop(results, alone, 1e-5, stops | SECOND_OPTIMIZER)


def run_gossip(rank, folder, name):
    return train_or_stop(make_trainer(folder, name, {"topology": "complete", "order": "atc"}, **LINEAR))


@pytest.mark.exhaustive
def test_gossip_follows_where_it_is_the_same_algorithm(tmp_path):
    (alone,) = processes.run(1, run_alone, str(tmp_path), LINEAR)
    results = processes.run_cases(2, run_gossip, {name: (str(tmp_path), name) for name in HABITS})
    assert_follow_or_stop(
        results, alone, 1e-4, SECOND_OPTIMIZER | {"SecondOptimizerFromStep2": (3, "outside")}
    )


def run_sharded(rank, folder, name):
    mesh = ParallelismConfig(dp_replicate_size=1, dp_shard_size=2)
    return train_or_stop(make_trainer(folder, name, {}, fsdp=True, parallelism_config=mesh))


@pytest.mark.exhaustive
@needs_fsdp_on_cpus
def test_fsdp2_follows_or_stops_before_a_wrong_step(alone, tmp_path):
    stops = SECOND_OPTIMIZER | {
        "PartsOfTheModel": (0, "while it was sharded"),
        "RarelyUsedLayer": (0, "some workers' losses depend on 'rare.bias'"),
        "DropsLosses": (0, "some workers' losses"),
        "WeightsOutside": (0, "4,161 parameters outside the model"),
    }
    names = *stops, "InnerModel", "Reentrant", "UnusedLayer", "Unfreezes", "AlternatesLayers"
    results = processes.run_cases(2, run_sharded, {name: (str(tmp_path), name) for name in names})
    assert_follow_or_stop(results, alone, 1e-5, stops)

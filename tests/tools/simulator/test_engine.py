"""``simulate``: what it measures, what it takes and what it refuses."""

from __future__ import annotations

import copy
import json
from dataclasses import replace

import pytest
import torch
from torch import nn

from hf_decentral import simulate, topology
from hf_decentral.errors import DecentralizedError, SettingsError
from hf_decentral.job.planner import Cluster
from hf_decentral.optimizers import algorithms
from hf_decentral.tools.simulator import Problem, problems
from hf_decentral.tools.simulator.lockstep import LockstepSimulation
from hf_decentral.tools.simulator.results import SimulationSettings, make_optimizer_factory


def small(**settings: object) -> Problem:
    return problems.build("quadratic", 8, samples=80, **settings)


def test_a_run_tells_what_it_was_and_where_it_stood():
    given = small()
    messages: list[int] = []
    run = simulate(given, "dpsgd", "ring", 8, steps=10, record=4, progress=messages.append)
    assert [point.step for point in run.points] == [0, 4, 8, 10]
    assert messages == list(range(1, 11))
    assert (run.problem, run.algorithm, run.topology, run.workers) == ("quadratic", "dpsgd", "ring", 8)
    assert (run.lr, run.averaging, run.skew, run.seed, run.steps) == (0.1, "plain", None, 0, 10)
    assert run.step_seconds > 0
    with torch.no_grad():
        start = float(given.loss(given.model(given.valid[0]), given.valid[1]))
    first, last = run.points[0], run.points[-1]
    assert first.loss == pytest.approx(start, rel=1e-5)
    assert (first.consensus_distance, first.sent_bytes, first.accuracy, first.seconds) == (0, 0, None, None)
    assert run.loss == last.loss < first.loss
    assert run.consensus_distance == last.consensus_distance > 0
    assert run.sent_bytes == last.sent_bytes > 0


@pytest.mark.parametrize("algorithm", ["dpsgd", "dadam"])
def test_all_reduce_is_one_optimizer_on_the_mean_gradient(algorithm):
    given = small()
    run = simulate(given, algorithm, "allreduce", 4, steps=10, lr=0.05, batch=20)
    assert run.topology == "allreduce" and run.consensus_distance < 1e-6

    simulation = LockstepSimulation(SimulationSettings(given, algorithms.build(algorithm), "ring", 4, 20))
    model = copy.deepcopy(given.model)
    optimizer = make_optimizer_factory(replace(algorithms.build(algorithm), lr=0.05))(model)
    for step in range(10):
        samples = simulation.gradients.draw_sample_indices(step).flatten()
        given.loss(model(given.train[0][samples]), given.train[1][samples]).backward()
        optimizer.step()
        optimizer.zero_grad()
    assert run.loss == pytest.approx(given.loss(model(given.valid[0]), given.valid[1]).item(), rel=1e-4)
    assert run.sent_bytes == simulate(given, "dpsgd", "complete", 4, steps=10).sent_bytes


def test_all_reduce_refuses_a_rule_of_gossip():
    with pytest.raises(SettingsError, match="use topology='complete'"):
        simulate(small(), "choco", "allreduce", 4, steps=1)


def test_a_run_is_plain_numbers_for_json():
    run = simulate(small(), "dadam", "ring", 4, steps=6)
    content = json.loads(json.dumps(run.as_dict()))
    names = {"algorithm", "topology", "workers", "step_seconds", "loss", "consensus_distance", "sent_bytes"}
    assert names < set(content)
    assert len(content["points"]) == len(run.points) == 7
    assert content["points"][-1]["loss"] == content["loss"] == run.loss


def test_the_same_seed_is_the_same_run_and_another_one_is_not():
    one, same = (simulate(small(), "accumadam", "aer", 4, steps=5, seed=3) for _ in range(2))
    assert one.points == same.points
    assert simulate(small(), "accumadam", "aer", 4, steps=5, seed=4).points != one.points


def test_each_seed_draws_its_own_random_topology():
    def named(seed: int, topology: str, algorithm: str = "dpsgd") -> str:
        return simulate(small(), algorithm, topology, workers=8, steps=1, seed=seed).topology

    assert named(0, "random_matching") == "random_matching"  # what a launched run would draw
    assert named(3, "random_matching") == "random_matching(3)"
    assert named(3, "every(2, d_equistatic)") == "every(2, d_equistatic(3))"
    assert named(3, "ring", "noloco") == "every(16, random_matching(3))"
    assert named(3, "random_matching(7)") == "random_matching(7)"  # the same one for all seeds
    assert named(3, "base_graph") == "base_graph"


def test_settings_stand_in_the_place_of_the_algorithms_own():
    base = {"steps": 8, "record": 8}
    run = simulate(small(), "local_sgd", "ring", 4, **base)
    often = simulate(small(), "local_sgd", "ring", 4, **base, period=1)
    assert often.sent_bytes == 4 * run.sent_bytes
    assert simulate(small(), "dpsgd", "ring", 4, **base, lr=0.01).lr == 0.01
    coded = simulate(small(), "dpsgd", "ring", 4, **base, averaging="int8")
    assert coded.averaging == "int8"
    atc, awc = (simulate(small(), "dpsgd", "ring", 4, **base, order=order) for order in ("atc", "awc"))
    assert atc.loss != awc.loss
    more = simulate(small(), "dpsgd", "ring", 4, **base, batch=20)
    assert more.points[-1].train_loss != atc.points[-1].train_loss


def test_ones_own_algorithm_and_model():
    draw = torch.Generator().manual_seed(0)
    inputs = torch.randn(60, 3, generator=draw)
    data = inputs, inputs.sum(1, keepdim=True).tanh()
    model = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1))
    mine = Problem("mine", model, nn.functional.mse_loss, data, data, batch=5)
    own = replace(algorithms.build("dpsgd"), name="mine too", settings={"momentum": 0.9}, lr=0.05)
    run = simulate(mine, own, "ring", 6, steps=40, skew=0.5)
    assert (run.problem, run.algorithm) == ("mine", "mine too")
    assert run.loss < 0.2 * run.points[0].loss


def test_an_algorithm_is_called_by_its_name_or_by_what_it_is():
    known = replace(algorithms.build("dadam"), lr=0.5, summary="Adam in other words")
    assert simulate(small(), known, workers=2, steps=1).algorithm == "dadam"
    own = algorithms.Algorithm("SGD of mine", "nowhere")
    assert simulate(small(), own, workers=2, steps=1).algorithm == "SGD of mine"


def test_skewed_shards_pull_the_workers_apart():
    results = [simulate(small(), "dpsgd", "ring", 8, steps=60, skew=skew) for skew in (None, 0.05)]
    assert results[1].consensus_distance > 1.5 * results[0].consensus_distance


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(set(algorithms.names())))
def test_every_algorithm_learns(name: str):
    steps = max(8, 2 * algorithms.build(name).period + 1)  # at least two rounds
    problem = problems.build("logistic", 12, separation=4.0, samples=800, valid=500)
    run = simulate(problem, name, "ring", 4, steps=steps, record=steps, batch=8)
    assert run.loss < 0.97 * run.points[0].loss
    assert run.sent_bytes > 0


def test_topologies_know_the_hosts_of_the_cluster():
    """On four hosts of four every round of aer is a mean over hosts; on 16 it is one over pairs."""
    hosts = [worker // 4 for worker in range(16)]
    one, four = (
        simulate(small(), "dadam", "aer", 16, steps=8, cluster=Cluster(hosts=item)) for item in (None, hosts)
    )
    by_hand = simulate(small(), "dadam", topology.build("aer", 16, hosts), 16, steps=8)
    assert four.loss == by_hand.loss != one.loss
    with pytest.raises(DecentralizedError, match="hosts"):
        simulate(small(), "dadam", "aer", 8, steps=8, cluster=Cluster(hosts=hosts))


def test_virtual_time_is_reported():
    run = simulate(small(), "dpsgd", "ring", 4, steps=5, record=1, cluster=Cluster("constant(2)"))
    seconds = [point.seconds for point in run.points]
    assert seconds == sorted(seconds)
    assert seconds[-1] >= 10


@pytest.mark.parametrize(
    ("wrong", "told"),
    [
        ({"workers": 0}, "workers=0"),
        ({"steps": 0}, "steps=0"),
        ({"steps": 2.5}, "steps=2.5"),
        ({"record": 0}, "record=0"),
        ({"batch": 0}, "batch=0"),
        ({"seed": -1}, "seed=-1"),
        ({"skew": 0.0}, r"skew=0\.0"),
        ({"nan": "ignore"}, "Known are skip, stop"),
        ({"algorithm": "ad_psgd", "period": 4}, "(?i)period.*4"),  # every(4, ...) would change nothing
        ({"workers": 81}, "80 workers at most"),
        ({"topology": "rign"}, "mean 'ring'"),
        ({"algorithm": "dadm"}, "mean 'dadam'"),
        ({"averaging": "int9"}, "int8"),
        ({"order": "abc"}, "awc"),
        ({"period": 8}, "(?i)period.*8"),
        ({"algorithm": "slowmo", "averaging": "int8"}, "(?s)int8.*slowmo|slowmo.*int8"),
        ({"algorithm": "ad_psgd", "averaging": "int8"}, "int8"),
        ({"algorithm": "ad_psgd", "order": "awc"}, "awc"),
    ],
)
def test_invalid_arguments_are_rejected(wrong: dict[str, object], told: str):
    with pytest.raises(SettingsError, match=told):
        simulate(small(), **{"algorithm": "dpsgd", "steps": 3, **wrong})


def test_a_problem_may_be_named():
    assert simulate("quadratic", "dpsgd", workers=2, steps=1, seed=5).problem == "quadratic"
    with pytest.raises(SettingsError, match="mean 'logistic'"):
        simulate("logistc")


def test_where_all_curvatures_are_equal_the_mean_does_not_depend_on_who_meets_whom():
    """The mean gradient is then the gradient at the mean, which no doubly stochastic round changes."""
    given = small(unequal=1.0, dtype=torch.float64)
    losses = [
        simulate(given, "dpsgd", name, 8, steps=20, skew=0.1).loss for name in ("ring", "complete", "aer")
    ]
    assert losses == pytest.approx([losses[0]] * 3, rel=1e-12)


def test_a_delay_reaches_the_algorithm_and_other_keywords_are_refused():
    def loss(algorithm, **changes):
        return simulate(small(), algorithm, "ring", 4, steps=12, **changes).loss

    assert loss("dasgd", delay=3) == loss(replace(algorithms.build("dasgd"), delay=3)) != loss("dasgd")
    with pytest.raises(SettingsError, match="'learning_rate'"):
        loss("dasgd", learning_rate=5.0)
    with pytest.raises(SettingsError, match="no global step"):
        loss("adsgd", delay=3)

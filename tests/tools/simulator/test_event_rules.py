"""Float64 oracles of the asynchronous rules, and the laws that all of them obey."""

import math
import runpy
from pathlib import Path

import pytest
import torch

from hf_decentral import topology
from hf_decentral.errors import SettingsError
from hf_decentral.job.planner import Cluster
from hf_decentral.tools.simulator import event_rules, problems, simulate
from hf_decentral.tools.simulator.base import Problem, seed_torch
from hf_decentral.tools.simulator.members import find_neighbours
from hf_decentral.tools.simulator.pairs import Replicas
from hf_decentral.tools.simulator.sweep_settings import SweepSettings

NAMES = ["swarm_sgd", "adsgd", "layup", "lock_free_sgd", "large_delay_sgd"]
QUADRATIC = problems.build("quadratic", 4, samples=40, dtype=torch.float64)
EQUAL, UNEQUAL = Cluster("1"), Cluster("gaussian(1, 0.2)", slow={0: 3}, link="10kbit", latency=0.3)
TARGETS = torch.tensor([[1.0, 2], [-3, 0], [4, 1], [0, -7]], dtype=torch.float64)


def rule(text, x, lr, cluster=EQUAL, period=1, gradient=lambda x, workers, steps: x.clone()):
    row, arguments = event_rules.parse_async_algorithm(text)
    ring = topology.build("ring", len(x))
    replicas = Replicas(x, gradient, lambda worker, g: x[worker].sub_(lr * g))
    queue = row.make(cluster, find_neighbours(ring))
    queue.attach_replicas(replicas, ring, period, [slice(0, 1), slice(1, 2)])
    queue.init_state(*arguments)
    return queue, lambda **until: queue.run_events(replicas, **until)


def ones(workers):
    return torch.ones(workers, 2, dtype=torch.float64)


def close(a, b):
    torch.testing.assert_close(a, b, rtol=0, atol=1e-11)


@pytest.mark.parametrize(
    ("ours", "known", "cluster"),
    [
        ({"algorithm": "swarm_sgd", "period": 1}, {"algorithm": "ad_psgd"}, UNEQUAL),
        ({"algorithm": "adsgd"}, {"algorithm": "dpsgd", "order": "awc"}, EQUAL),
        ({"algorithm": "lock_free_sgd", "averaging": "server(4, 1, 1)"}, {"algorithm": "local_sgd"}, EQUAL),
    ],
)
def test_special_cases_are_known_algorithms(ours, known, cluster):
    runs = (simulate(QUADRATIC, workers=4, steps=12, record=4, cluster=cluster, **a) for a in (ours, known))
    close(*([(p.loss, p.consensus_distance, p.seconds) for p in run.points] for run in runs))


def test_swarm_publishes_private_steps_once_in_a_period():
    queue, drive = rule("swarm", x := TARGETS.clone(), 0.1, period=3)
    drive(seconds=2)
    close(x, TARGETS)
    drive(seconds=3)
    close(x.sum(0), 0.9**3 * TARGETS.sum(0))
    assert queue.averages == 4


def test_the_fixed_point_of_adsgd_does_not_depend_on_speeds():
    cluster = Cluster("1", slow={0: 12}, latency=0.7)
    _, drive = rule("mailbox", x := ones(4), 0.4, cluster, gradient=lambda x, w, _: x - TARGETS[w])
    drive(seconds=400)
    close(x - topology.build("ring", 4)(0).matrix(torch.float64) @ x, -0.4 * (x - TARGETS))


@pytest.mark.parametrize(("text", "share"), [("layer_push", 1 / 4), ("swarm", 1 / 13), ("server(1)", 1 / 13)])
def test_the_weight_of_a_slow_workers_data(text, share):
    cluster, targets = Cluster("gaussian(1, 0.1)", slow={0: 4}), torch.eye(4, 1)
    _, drive = rule(text, x := 0 * ones(4), 0.02, cluster, gradient=lambda x, w, _: x - targets[w])
    drive(seconds=300)
    assert x.mean().item() == pytest.approx(share, rel=0.2)


def test_layup_reaches_the_first_mean_without_gradients():
    _, drive = rule("layer_push", x := TARGETS.clone(), 0.0, UNEQUAL)
    drive(seconds=300)
    close(x, TARGETS.mean(0).expand(4, 2))


def test_layup_steps_and_sends_the_last_layer_during_backward():
    queue, drive = rule("layer_push", x := ones(2), 0.1, Cluster("1", slow={1: 10}))
    drive(seconds=0.7)
    close(x.tolist(), [[1.0, 0.9], [1.0, (1 + 0.5 * 0.9) / 1.5]])
    assert queue.sent_bytes == 8 / 2
    drive(seconds=1)
    close(x[:, 0], x[:, 1])


def test_threads_take_gradients_at_older_copies():
    queue, drive = rule("server(1, 0.5, 2)", ones(1), 0.1, period=4)
    drive(updates=4)
    close(queue.model[0].item(), 1 - 0.5 * 0.1 * (1 + 1 + 0.9 + 0.8))


@pytest.mark.parametrize("delay", [1, 4])
@pytest.mark.parametrize("factor", [0.9, 1.1])
def test_the_stability_bound_of_a_constant_delay(delay, factor):
    lr = factor * 2 * math.sin(math.pi / (4 * delay + 2))
    _, drive = rule(f"server(1, {delay + 1}, 1)", x := ones(delay + 1), lr)
    drive(updates=300)
    assert x.norm() > 10 if factor > 1 else x.norm() < 0.1


@pytest.mark.parametrize("growth", event_rules.DELAYS)
def test_the_rates_for_large_delays(growth):
    queue, drive = rule(f"decaying_server({growth}, 1)", ones(2), 0.2)
    drive(updates=10)
    z = [1.0, 1.0]
    for t in range(1, 11):
        log = math.log(math.e * t)
        divisor = {"sublinear": t, "linear": t * log, "polynomial": t * log * math.log(math.e * log)}
        z.append(z[-1] - 0.1 / divisor[growth] * z[-2])
    close(queue.model[0].item(), z[-1])


@pytest.mark.parametrize(("text", "copies"), [("mailbox", 2), ("server", 4)])
def test_messages_share_a_slow_link(text, copies):
    queue, drive = rule(text, ones(4), 0.1, Cluster("0.001", link="1kbit"))
    drive(updates=200)
    assert 0.95 < queue.seconds / (50 * copies * 0.128) < 1.3


@pytest.mark.parametrize("name", NAMES)
def test_resume_is_exact_with_messages_in_flight_deaths_and_joins(name, tmp_path):
    with seed_torch(0):
        model, x = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)), torch.randn(40, 2)
    arguments = Problem("two layers", model, torch.nn.functional.mse_loss, (x, x), (x, x)), name, "ring", 4
    how = {"steps": 12, "record": 6, "cluster": UNEQUAL, "deaths": {1: 4.2, 2: 3}, "joins": {1: 4.3, 2: 14}}

    def interrupt(step):
        if step == 5:
            raise KeyboardInterrupt

    whole = simulate(*arguments, **how)
    with pytest.raises(KeyboardInterrupt):
        simulate(*arguments, **how, save=tmp_path / "run", progress=interrupt)
    assert simulate(*arguments, **how, save=tmp_path / "run").points == whole.points
    assert whole.loss < 0.9 * whole.points[0].loss and whole.sent_bytes > 0


def test_a_server_does_not_wait_for_a_dead_worker():
    how = {"averaging": "server(4)", "cluster": Cluster("1", slow={0: 99}), "deaths": {0: 10}}
    assert simulate(QUADRATIC, "lock_free_sgd", workers=4, steps=6, **how).points[-1].seconds == 14


@pytest.mark.parametrize(
    "text", ["server(5)", "server(0)", "server(1.5)", "server(1, x)", "server(1, 1, 1, 1)", "server(", "int8"]
)
def test_bad_arguments_are_refused(text):
    with pytest.raises(SettingsError, match="server"):
        simulate(QUADRATIC, "lock_free_sgd", workers=4, averaging=text)


@pytest.mark.parametrize("schedule", ["every(8, ring)", "then(complete, 5, ring)", "above(0.5, ring)"])
@pytest.mark.parametrize("name", NAMES[:3])
def test_a_schedule_is_refused_rather_than_ignored(name, schedule):
    with pytest.raises(SettingsError, match="schedule|above"):
        simulate(QUADRATIC, name, schedule, 4, steps=1)


def test_an_idle_round_of_a_graph_is_no_schedule():
    assert simulate(QUADRATIC, "adsgd", "aer", 2, steps=1).sent_bytes


def test_ad_psgd_still_takes_a_schedule_with_a_warning():
    [warning] = SweepSettings(algorithms="ad_psgd", topology="every(8, ring)").list_ignored_flag_warnings()
    assert (
        "no effect on ad_psgd" in warning
        and not SweepSettings(algorithms="ad_psgd").list_ignored_flag_warnings()
    )


def test_a_long_period_does_not_cost_swarm_its_neighbours():
    assert simulate(QUADRATIC, "swarm_sgd", "random_matching", 4, steps=70, period=65, record=70).sent_bytes


def test_the_comparison_shows_all_reduce_waiting(capsys):
    main = runpy.run_path(str(Path(__file__).parents[3] / "benchmarks/compare_stragglers.py"))["main"]
    main(["--problem=logistic", "--loss=2.2", "--steps=4", "--slow=10", "--methods", "allreduce", "adsgd"])
    waiting, free = map(float, capsys.readouterr().out.split("**")[1::2])
    assert free < waiting / 3

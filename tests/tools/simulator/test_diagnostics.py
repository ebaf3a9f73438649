"""Oracles of the diagnostics, of deadlines and of the bilinear game."""

import json
from dataclasses import replace

import pytest
import torch
from typer.testing import CliRunner

from hf_decentral.cli.app import build_app
from hf_decentral.errors import SettingsError
from hf_decentral.job.planner import Cluster
from hf_decentral.optimizers.algorithms import build
from hf_decentral.tools.simulator import Problem, problems, simulate
from hf_decentral.tools.simulator.deadline import apply_compute_deadline
from hf_decentral.tools.simulator.diagnostics import measure_consensus_error_effects
from hf_decentral.tools.simulator.lockstep import LockstepSimulation
from hf_decentral.tools.simulator.results import SimulationSettings


def power(n, inputs):
    model, data = torch.nn.Linear(1, 1, bias=False).double(), (inputs.double()[:, None], inputs)
    return SimulationSettings(
        Problem("power", model, lambda y, _: (y**n).mean() / n, data, data), build("dpsgd"), "ring", 3, 6
    )


@pytest.mark.parametrize("scale", [0, 0.1, 1])
def test_diagnostics_on_polynomials(scale):
    x = 2 + scale * torch.tensor([-1, -1, 2]).double().view(3, 1, 1)
    variance, third = 2 * scale**2, 2 * scale**3
    gradients = (LockstepSimulation(power(n, torch.ones(9))).gradients for n in (3, 4))
    cubic, quartic = (
        measure_consensus_error_effects(g, {"weight": x}, g.draw_sample_indices(0), 0.1) for g in gradients
    )
    expected = {"sharpness": 2 * variance + third / 3, "sam_error": 0}
    expected |= {"effective_lr": 0.1 * (1 + variance / 4), "gossip_noise": (0.1 * variance) ** 2}
    assert cubic == pytest.approx(expected, abs=1e-12)
    assert quartic["sam_error"] == pytest.approx(third, abs=1e-12)


@pytest.mark.parametrize("name", ["dpsgd", "adsgd"])
def test_diagnostics_do_not_change_the_run(name):
    plain, measured = (
        simulate("logistic", name, workers=5, steps=3, deaths={1: 1}, diagnostics=on) for on in (False, True)
    )
    assert plain.loss == measured.loss and plain.points[-1].sharpness is None
    assert measured.points[0].effective_lr == pytest.approx(0.1) and measured.points[-1].sharpness > 0


def test_a_deadline_cuts_batches_and_the_step_short():
    setup = power(1, torch.arange(90.0))
    setup = replace(setup, algorithm=replace(setup.algorithm, deadline=True))
    run = LockstepSimulation(
        setup, cluster=apply_compute_deadline(Cluster("0.1", slow={1: 3, 2: 7}), None, setup)
    )
    run.compute_train_loss()
    samples = run.gradients.draw_sample_indices(0).double()
    expected = [samples[0].mean().item(), samples[1, :2].mean().item(), 0]
    assert run.params["weight"].grad.flatten().tolist() == pytest.approx(expected, abs=1e-12)
    run.step()
    assert run.seconds == 0.1


@pytest.mark.parametrize(
    ("name", "cluster", "deadline"), [("adsgd", Cluster(), 1), ("dpsgd", None, 1), ("dpsgd", Cluster(), 0.01)]
)
def test_unusable_deadlines_are_refused(name, cluster, deadline):
    with pytest.raises(SettingsError, match="deadline="):
        simulate("quadratic", name, cluster=cluster, deadline=deadline)


def test_descent_ascent_spirals_outwards():
    game = problems.build("bilinear", spread=0, noise=0, dtype=torch.float64)
    run = simulate(game, "dpsgd", workers=3, steps=5)
    assert run.loss / run.points[0].loss == pytest.approx(1.01**5, abs=1e-12)


def test_the_flags_reach_the_runs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("hf_decentral.tools.simulator.plots.X_AXES", ())  # plots take seconds
    command = "simulate --workers 4 --steps 2 --slow-worker 0=5 --json a.json --resume "
    for flags, seconds in (
        ("--algorithms lock_free_sgd --averaging server(4) --period 1", [1]),
        ("", [1, 1]),
        ("--deadline dpsgd=0.1 --diagnostics", [0.2, 1]),
    ):
        result = CliRunner().invoke(build_app(), (command + flags).split())
        assert result.exit_code == 0, result.output
        runs = json.loads((tmp_path / "a.json").read_text())["runs"]
        assert [run["seconds"] for run in runs] == pytest.approx(seconds)
    assert runs[0]["sharpness"] > 0


def test_a_run_with_another_delay_is_not_taken_from_the_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("hf_decentral.tools.simulator.plots.X_AXES", ())
    command = "simulate --problem quadratic --algorithms local_sgd --period 4 --workers 4 --steps 10 --resume"
    distances = []
    for delay in (None, 0, 3):
        flags = [] if delay is None else ["--delay", str(delay)]
        result = CliRunner().invoke(build_app(), [*command.split(), "--json", "a.json", *flags])
        assert result.exit_code == 0, result.output
        (run,) = json.loads((tmp_path / "a.json").read_text())["runs"]
        distances.append(run["points"][-1]["consensus_distance"])
        same = simulate("quadratic", "local_sgd", workers=4, steps=10, period=4, delay=delay)
        assert distances[-1] == pytest.approx(same.points[-1].consensus_distance)
    assert distances[1] != distances[2]


def test_a_negative_delay_is_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SettingsError, match="--delay=-1"):
        CliRunner().invoke(build_app(), ["simulate", "--delay", "-1"], catch_exceptions=False)

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest
import torch

from hf_decentral.errors import SettingsError
from hf_decentral.tools.bench import models
from hf_decentral.tools.bench.settings import WorkloadSettings

CPU = torch.device("cpu")


def test_an_emulated_step_takes_its_time_and_gives_gradients():
    model = models.EmulatedModel(seconds=0.06, parameters=250_000)
    assert sum(p.numel() for p in model.parameters()) == pytest.approx(250_000, rel=0.01)
    assert all(p.dim() == 2 for p in model.parameters())
    inputs = models.make_batch(WorkloadSettings(step_seconds=0.06), 0, CPU)
    began = time.perf_counter()
    loss = model(**inputs).loss
    forward = time.perf_counter() - began
    loss.backward()
    # sleeping is never shorter than asked for; that it is not much longer no test can promise
    assert forward >= 0.02
    assert time.perf_counter() - began >= 0.06
    assert all(p.grad is not None and p.grad.abs().max() > 0 for p in model.parameters())


def test_the_size_of_an_emulated_model_is_exact():
    settings = WorkloadSettings(step_seconds=1e-3, parameter_bytes=2e5)
    held = sum(4 * p.numel() for p in models.build_model(settings).parameters())
    assert models.count_parameter_bytes(settings) == held == pytest.approx(200_000, rel=0.02)


def test_gradients_are_not_shared():
    model = models.EmulatedModel(0.0, 10_000)
    model(torch.zeros(1)).loss.backward()
    assert len({p.grad.data_ptr() for p in model.parameters() if p.grad is not None}) == models.LAYERS


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gpt2-nano", "gpt2-tiny", "resnet-50"])
def test_real_models_train_on_their_batch(name):
    settings = WorkloadSettings(model=name, batch_size=2, block_size=8)
    model = models.build_model(settings)
    model(**models.make_batch(settings, 0, CPU)).loss.backward()
    assert models.count_parameter_bytes(settings) == sum(4 * p.numel() for p in model.parameters())
    assert any(p.grad is not None for p in model.parameters())


def test_the_sizes_of_gpt2_are_the_published_ones():
    for name, millions in (("gpt2-small", 124), ("gpt2-medium", 355), ("gpt2-large", 774), ("gpt2-xl", 1558)):
        assert models.count_parameter_bytes(WorkloadSettings(model=name)) / 4e6 == pytest.approx(
            millions, rel=0.005
        )


def test_resnet_50_has_its_published_size():
    assert models.count_parameter_bytes(WorkloadSettings(model="resnet-50")) / 4e6 == pytest.approx(
        25.6, rel=0.01
    )


def test_workers_have_one_model_and_data_of_their_own():
    settings = WorkloadSettings(model="gpt2-nano", block_size=8)
    first, second = (
        torch.nn.utils.parameters_to_vector(models.build_model(settings).parameters()) for _ in "ab"
    )
    assert torch.equal(first, second)
    rows = [models.make_batch(settings, worker, CPU)["input_ids"] for worker in (0, 1, 0)]
    assert torch.equal(rows[0], rows[2]) and not torch.equal(rows[0], rows[1])


def test_an_unknown_model_offers_the_nearest():
    with pytest.raises(SettingsError, match="gpt2-small"):
        models.build_model(WorkloadSettings(model="gpt2-smal"))


def test_who_is_slow_and_when():
    def slow(settings: WorkloadSettings, worker: int) -> list[float]:
        return [models.get_slowdown_factor(settings, worker, step) for step in range(1000)]

    assert set(slow(WorkloadSettings(step_seconds=1e-3), 0)) == {1.0}
    some = WorkloadSettings(step_seconds=1e-3, jitter=0.25, slowdown=1.5)
    assert set(slow(some, 0)) == {1.0, 1.5}
    assert slow(some, 0) == slow(some, 0) != slow(some, 1)
    assert slow(some, 0).count(1.5) == pytest.approx(250, abs=60)
    assert slow(WorkloadSettings(step_seconds=1e-3, jitter=0.25, seed=1), 0) != slow(
        WorkloadSettings(step_seconds=1e-3, jitter=0.25), 0
    )
    one = WorkloadSettings(step_seconds=1e-3, slow_worker="2")
    assert set(slow(one, 2)) == {1.3} and set(slow(one, 1)) == {1.0}
    sometimes = WorkloadSettings(step_seconds=1e-3, slow_worker="2", jitter=0.5)
    assert set(slow(sometimes, 2)) == {1.0, 1.3} and set(slow(sometimes, 1)) == {1.0}
    named = WorkloadSettings(step_seconds=1e-3, slow_worker="0=4,2", slowdown=2.0)
    assert [slow(named, worker)[0] for worker in range(3)] == [4.0, 1.0, 2.0]


def test_emulated_gpt2_has_the_real_shapes_or_the_given_size():
    emulated = {"model": "gpt2-small", "step_seconds": 1e-3}
    with torch.device("meta"):
        real, ours = (
            models.build_model(WorkloadSettings(model="gpt2-small")),
            models.build_model(WorkloadSettings(**emulated, shapes="real")),
        )
    assert [p.shape for p in ours.parameters()] == [p.shape for p in real.parameters()]
    for size in (1e6, 20e6, 4e9):
        scaled = WorkloadSettings(**emulated, shapes="scaled", parameter_bytes=size)
        assert models.count_parameter_bytes(scaled) == pytest.approx(size, rel=0.001)


def test_emulated_gpt2_sleeps_its_step_and_has_new_gradients_in_each(monkeypatch):
    slept, gradients = [], []
    monkeypatch.setattr(models, "time", SimpleNamespace(sleep=slept.append))
    model = models.build_model(WorkloadSettings(model="gpt2-nano", step_seconds=0.3, shapes="real"))
    for _ in range(2):
        model.zero_grad()
        model(torch.zeros(1)).loss.backward()
        gradients.append(torch.cat([p.grad.flatten() for p in model.parameters()]))
        for p in model.parameters():
            p.grad.zero_()  # must not reach the next step's gradients
    assert sum(slept) == pytest.approx(0.6)
    assert (gradients[0] - gradients[1]).std() == pytest.approx(2**0.5 * 1e-3, rel=0.02)


@pytest.mark.parametrize(
    ("given", "advice"),
    [
        ({"shapes": "rael"}, "real"),
        ({"shapes": "real"}, "--step-seconds 0.2"),
        ({"shapes": "scaled", "step_seconds": 1, "model": "resnet-50"}, "gpt2-small"),
        ({"latency": 0.02}, "--link"),
        ({"latency": 20, "link": "1gbit"}, "0 to 1"),
    ],
)
def test_what_cannot_be_emulated_is_refused(given, advice):
    with pytest.raises(SettingsError, match=advice):
        WorkloadSettings(**given).check()

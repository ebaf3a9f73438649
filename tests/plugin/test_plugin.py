"""A training loop under Accelerate, with the plugin attached: what changes, and what must not."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from accelerate.state import AcceleratorState
from accelerate.utils import DistributedDataParallelKwargs, DistributedType
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader

from hf_decentral.errors import DecentralizedError, LaunchError, ParameterError, PeerLost, SettingsError
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.sync.gossip import decentralize, gossip
from tests.plugin.loops import WIDTH, Run, accelerator, data, fake_sharding_accelerator, mean, model, same
from tests.processes import outcomes, run, run_cases

pytestmark = pytest.mark.processes


def _replicas(rank: int, folder: str) -> dict[str, Any]:
    r = Run("ring")
    first = r.state()
    r.train(7)
    gossip(r.optimizer).restore_local_weights()  # the epoch's end has brought the mean
    distance, mine = r.plugin.distance(), r.state()
    with r.plugin.averaged(r.model) as held:
        assert held is r.model
        consensus = r.state()
    restored = same(mine, r.state())
    r.accelerator.save_model(r.model, f"{folder}/consensus")
    r.accelerator.save_model(r.model, f"{folder}/own", average=False)
    whole = r.accelerator.get_state_dict(r.model)
    return {
        "kind": type(r.model).__name__,
        "first": first,
        "mine": mine,
        "distance": distance,
        "consensus": consensus,
        "restored": restored,
        "whole": whole,
        "lr": r.optimizer.param_groups[0]["lr"],
        "epoch": r.scheduler.scheduler.last_epoch,
        "sent": r.plugin.sent_bytes,
        "steps": gossip(r.optimizer).step,
        "own_dict": same(mine, r.accelerator.get_state_dict(r.model, average=False)),
        "gathered": r.accelerator.gather_for_metrics(torch.tensor([rank])).tolist(),
    }


def test_four_replicas_gossip_and_their_consensus_is_saved(tmp_path: Path) -> None:
    results = run(4, _replicas, str(tmp_path))
    assert {r["kind"] for r in results} == {"DistributedDataParallel"}
    assert all(same(results[0]["first"], r["first"]) for r in results)  # different seeds, made equal
    assert not same(results[0]["mine"], results[1]["mine"])
    expected = mean([r["mine"] for r in results])
    for r in results:
        assert r["restored"] and r["own_dict"] and r["distance"] > 0 and r["gathered"] == [0, 1, 2, 3]
        assert (r["lr"], r["epoch"], r["steps"]) == (
            results[0]["lr"],
            28,
            7,
        )  # 4 for each of 7 steps, as with DDP
        for name, value in expected.items():  # BatchNorm's statistics among them
            torch.testing.assert_close(r["consensus"][name], value)
            torch.testing.assert_close(r["whole"][name], value)
        assert torch.equal(r["consensus"]["1.num_batches_tracked"], r["mine"]["1.num_batches_tracked"])
    saved = load_file(tmp_path / "consensus" / "model.safetensors")
    tied = {"3.weight", "4.weight"}
    assert set(saved) | tied == set(results[0]["mine"]) and len(set(saved) & tied) == 1
    for name in saved.keys() & expected.keys():
        torch.testing.assert_close(saved[name], expected[name])
    own = load_file(tmp_path / "own" / "model.safetensors")
    assert all(torch.equal(own[name], results[0]["mine"][name]) for name in own)


def _baseline(rank: int) -> dict[str, Any]:
    r = Run("allreduce")
    r.train(6)
    with r.plugin.averaged(r.model):
        inside = r.state()
    return {
        "kind": type(r.model).__name__,
        "state": r.state(),
        "same": same(inside, r.state()),
        "distance": r.plugin.distance(),
        "sent": r.plugin.sent_bytes,
        "trained": sum(p.numel() for p in r.model.parameters() if p.requires_grad),
    }


def test_allreduce_is_stock_accelerate() -> None:
    results = run(2, _baseline)
    for r in results:
        assert r["kind"] == "DistributedDataParallel" and r["distance"] == 0.0 and r["same"]
        assert r["sent"] == 6 * 4 * r["trained"]  # 2 (n - 1) / n = 1 for two workers
        assert torch.equal(r["state"]["0.weight"], results[0]["state"]["0.weight"])


def _reduced(averaging: str, rank: int) -> tuple[list[torch.Tensor], float]:
    r = Run("allreduce", averaging=averaging)
    loss = (r.model(torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(rank))) - 1).square().mean()
    r.accelerator.backward(loss)
    r.optimizer.step()
    return [p.grad for p in r.model.parameters() if p.grad is not None], r.plugin.sent_bytes


def _halved(rank: int) -> dict[str, Any]:
    return {averaging: _reduced(averaging, rank) for averaging in ("plain", "bf16")}


def test_gradients_travel_as_bf16_where_that_is_asked_for() -> None:
    results = run(2, _halved)
    for r in results:
        (exact, whole), (rounded, half) = r["plain"], r["bf16"]
        assert half == whole / 2 > 0
        assert not all(map(torch.equal, exact, rounded))
        for p, q, other in zip(exact, rounded, results[0]["bf16"][0], strict=True):
            torch.testing.assert_close(p, q, rtol=0.02, atol=1e-3)
            assert torch.equal(q, q.bfloat16().float()) and torch.equal(q, other)


def _first_gradient(rank: int, averaging: str) -> tuple[torch.Tensor, float]:
    a = accelerator()
    plugin = DecentralizedPlugin("allreduce", averaging=averaging, hosts="1,1").attach(a)
    torch.manual_seed(rank)
    net = a.prepare(nn.Linear(64, 64))
    a.backward((net(torch.randn(4, 64)) - 1).square().mean())
    return net.module.weight.grad, plugin.sent_bytes


def _coded(rank: int) -> list[tuple[torch.Tensor, float]]:
    return [_first_gradient(rank, averaging) for averaging in ("plain", "int4")]


def test_gradients_travel_quantized() -> None:
    results = run(2, _coded)
    for (exact, _), (quantized, sent) in results:
        assert 0 < sent < 2 * exact.numel()  # floats: 4 bytes a number
        assert torch.equal(quantized, results[0][1][0]) and not torch.equal(quantized, exact)
        torch.testing.assert_close(quantized, exact, rtol=0.0, atol=0.2 * float(exact.abs().max()))


def _halved_late(rank: int) -> list[torch.Tensor]:
    a = accelerator()
    DecentralizedPlugin("allreduce", averaging="bf16").attach(a)
    a.ddp_handler = DistributedDataParallelKwargs(bucket_cap_mb=1)
    net = a.prepare(nn.Linear(WIDTH, 1))
    a.backward(net(torch.randn(4, WIDTH)).square().mean())
    return [p.grad for p in net.parameters() if p.grad is not None]


def test_gradients_travel_as_bf16_although_somebody_sets_how_to_wrap_after_attach() -> None:
    """As Trainers do that change their Accelerator once it is made."""
    for gradients in run(2, _halved_late):
        assert gradients and all(torch.equal(q, q.bfloat16().float()) for q in gradients)


def _alone(topology: str) -> tuple[dict[str, torch.Tensor], float, float]:
    r = Run(topology)
    r.train(10, noisy=False)
    return r.state(), r.plugin.distance(), r.plugin.sent_bytes


def test_one_worker_trains_as_without_the_plugin() -> None:
    plain, _, _ = _alone("allreduce")
    for topology in ("ring", "aer", "complete"):
        state, distance, sent = _alone(topology)
        assert same(plain, state) and distance == 0.0 and sent == 0.0


def _accumulated(rank: int, mixed: str, accumulation: int) -> dict[str, Any]:
    r = Run("complete", lr=0.03, gradient_accumulation_steps=accumulation, mixed_precision=mixed)
    losses = r.train(32)
    syncs = r.scheduler.scheduler.last_epoch
    return {
        "steps": gossip(r.optimizer).step,
        "before": sum(losses[:8]),
        "after": sum(losses[-8:]),
        "syncs": syncs,
    }


def test_one_round_for_each_optimizer_step() -> None:
    """8 batches an epoch, and the last one closes its window: 3 + 3 + 2."""
    cases = {(mixed, window): (mixed, window) for mixed in ("no", "bf16") for window in (1, 3)}
    for case, (first, second) in run_cases(2, _accumulated, cases).items():
        assert first["steps"] == second["steps"] and first["syncs"] == second["syncs"], case
        assert first["syncs"] == 2 * first["steps"], case
        assert all(r["after"] < r["before"] for r in (first, second)), case


def _overflow(rank: int, accumulation: int) -> dict[str, Any]:
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**4, growth_interval=1000)
    r = Run("ring", scaler=scaler, gradient_accumulation_steps=accumulation)
    rounds, rates = [], []
    for k, (x, y) in enumerate(r.loader):
        if k == 3 and rank == 1:
            x = x.clone()
            x[0, 0] = float("inf")
        before = r.optimizer.param_groups[0]["lr"]
        r.step(x, y)
        rounds.append(gossip(r.optimizer).step)
        rates.append(before)
    finite = all(bool(p.isfinite().all()) for p in r.model.parameters())
    return {
        "rounds": rounds,
        "rates": rates,
        "finite": finite,
        "scale": scaler.get_scale(),
        "distance": r.plugin.distance(),
    }


def test_an_overflow_on_one_worker_keeps_rounds_and_rates_in_step() -> None:
    """GradScaler skips a step where it overflows; the exchange of that step must go on."""
    for window, results in run_cases(3, _overflow, {window: (window,) for window in (1, 4)}).items():
        for r in results:
            assert r["rounds"] == results[0]["rounds"] and r["rates"] == results[0]["rates"], window
            assert r["finite"], window
        assert [r["scale"] for r in results] == [16.0, 8.0, 16.0], window


def _gan(rank: int) -> dict[str, Any]:
    accelerate = accelerator(gradient_accumulation_steps=2)
    plugin = DecentralizedPlugin(topology="ring").attach(accelerate)
    torch.manual_seed(rank)
    maker, judge = nn.Linear(3, WIDTH), nn.Linear(WIDTH, 1)
    own = [torch.optim.Adam(net.parameters(), lr=0.01) for net in (maker, judge)]
    maker, judge, opt_maker, opt_judge, loader = accelerate.prepare(
        maker, judge, *own, DataLoader(data(), batch_size=4)
    )
    for x, _ in loader:
        with accelerate.accumulate(maker, judge):
            result = maker(torch.randn(len(x), 3))
            accelerate.backward(judge(x).mean() - judge(result.detach()).mean())
            opt_judge.step()
            opt_judge.zero_grad()
            accelerate.backward(judge(result).mean())
            opt_maker.step()
            opt_maker.zero_grad()
    mine = [p.detach().clone() for net in (maker, judge) for p in net.parameters()]
    with plugin.averaged(maker), plugin.averaged(judge):
        consensus = [p.detach().clone() for net in (maker, judge) for p in net.parameters()]
    steps = [gossip(o).step for o in (opt_maker, opt_judge)]
    return {"steps": steps, "mine": mine, "consensus": consensus, "handles": len(plugin.handles)}


def _own_parts(rank: int) -> dict[str, Any]:
    """Two models, of which one has what a rule is for, and one is prepared before its optimizer."""
    accelerate = accelerator()
    DecentralizedPlugin("complete", averaging="plain; *head*: own").attach(accelerate)
    torch.manual_seed(rank)
    maker, judge = nn.Linear(3, 2), nn.ModuleDict({"body": nn.Linear(2, 2), "head": nn.Linear(2, 1)})
    own = judge["head"].weight.detach().clone()
    judge = accelerate.prepare(judge)
    makers, judges = (torch.optim.SGD(net.parameters(), lr=0.1) for net in (maker, judge))
    maker, makers, judges = accelerate.prepare(maker, makers, judges)
    kept = torch.equal(own, judge.module["head"].weight)
    return {"kept": kept, "averaged": [len(gossip(o).exchanged_params) for o in (makers, judges)]}


def test_a_workers_own_stays_though_its_optimizer_comes_later() -> None:
    assert run(2, _own_parts) == [{"kept": True, "averaged": [2, 2]}] * 2


def test_two_models_gossip_each_with_its_own_optimizer() -> None:
    """A GAN in one accumulate()."""
    results = run(3, _gan)
    for r in results:
        assert r["steps"] == results[0]["steps"] and r["steps"][0] > 0 and r["handles"] == 2
        for k, value in enumerate(r["consensus"]):
            torch.testing.assert_close(value, torch.stack([q["mine"][k] for q in results]).mean(0))


def _prepared_apart(rank: int) -> list[int]:
    steps = []
    for order in ("model first", "optimizer first", "together, optimizer first"):
        accelerate = accelerator()
        DecentralizedPlugin(topology="ring").attach(accelerate)
        net: Any = model(rank)
        optimizer: Any = torch.optim.SGD(net.parameters(), lr=0.1)
        if order == "model first":
            net = accelerate.prepare(net)
            optimizer = accelerate.prepare(optimizer)
        elif order == "optimizer first":
            optimizer = accelerate.prepare_optimizer(optimizer)
            net = accelerate.prepare_model(net)
        else:
            optimizer, net = accelerate.prepare(optimizer, net)
        accelerate.backward(net(torch.randn(4, WIDTH)).sum())
        optimizer.step()
        steps.append(gossip(optimizer).step)
    return steps


def test_models_and_optimizers_may_be_prepared_in_any_order() -> None:
    assert run(2, _prepared_apart) == [[1, 1, 1], [1, 1, 1]]


def _compiled(rank: int) -> dict[str, Any]:
    if rank:  # it has the same wrappers, and would only trace the same code
        torch.compiler.set_stance("force_eager")
    r = Run("ring", dynamo_backend="eager")
    r.train(5)
    with r.plugin.averaged(r.model):
        r.model(torch.zeros(4, WIDTH))
    names = list(r.accelerator.get_state_dict(r.model))
    return {"steps": gossip(r.optimizer).step, "names": names, "kind": type(r.model).__name__}


def test_a_compiled_model_keeps_its_names() -> None:
    for r in run(2, _compiled):
        assert r["kind"] == "OptimizedModule" and r["steps"] == 5
        assert "0.weight" in r["names"]


def _by_name(rank: int, name: str) -> dict[str, Any]:
    r = Run("aer", name=name, lr=0.02)
    losses = r.train(32)
    groups = r.optimizer.param_groups
    inner = r.optimizer.optimizer.param_groups
    return {
        "losses": losses,
        "decays": [g["weight_decay"] for g in groups],
        "one_rate": [g["lr"] for g in groups] == [g["lr"] for g in inner],
        "accum": groups[0].get("accum"),
    }


@pytest.mark.parametrize("name", ["accumadamw", "adamw"])
def test_an_optimizer_by_name(name: str) -> None:
    """The learning rate that the scheduler sets reaches the inner optimizer."""
    for r in run(2, _by_name, name):
        assert sum(r["losses"][-8:]) < sum(r["losses"][:8]) and r["one_rate"]
        assert r["decays"][-1] == 0.0  # norms and biases
        assert r["accum"] == (4 if name == "accumadamw" else None)


class _Parts(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.used, self.seldom, self.frozen = nn.Linear(WIDTH, 4), nn.Linear(4, 4), nn.Linear(4, 1)
        self.frozen.requires_grad_(False)
        self.register_buffer("seen", torch.zeros(()))

    def forward(self, x: torch.Tensor, all_of_it: bool, again: bool) -> torch.Tensor:
        self.seen = self.seen + x.mean()  # a new tensor under the same name
        hidden = torch.utils.checkpoint.checkpoint(self.used, x, use_reentrant=again)
        if all_of_it:
            hidden = self.seldom(hidden)
        return self.frozen(hidden)


def _odd_graph(rank: int) -> dict[str, Any]:
    accelerate = accelerator()
    plugin = DecentralizedPlugin(topology="complete").attach(accelerate)
    torch.manual_seed(rank)
    net = _Parts()
    net, optimizer = accelerate.prepare(net, torch.optim.SGD(net.parameters(), lr=0.05))
    for k in range(6):
        x = torch.randn(4, WIDTH, requires_grad=True)
        accelerate.backward(net(x, all_of_it=k % 2 == rank, again=k % 3 == 0).sum())
        optimizer.step()
        optimizer.zero_grad()
    gossip(optimizer).apply_pending_exchange()
    seen = net.seen.clone()
    with plugin.averaged(net):
        averaged = net.seen.clone()
    exchanged = sum(p.numel() for p in net.parameters() if p.requires_grad)
    return {
        "seldom": net.seldom.weight.detach().clone(),
        "seen": seen,
        "averaged": averaged,
        "n": exchanged,
        "sent": plugin.sent_bytes,
        "frozen": net.frozen.weight.detach().clone(),
    }


def test_unused_frozen_checkpointed_and_replaced_parts() -> None:
    """Parameters unused on some workers are averaged; frozen ones do not travel."""
    a, b = run(2, _odd_graph)
    assert torch.equal(a["seldom"], b["seldom"]) and torch.equal(a["frozen"], b["frozen"])
    torch.testing.assert_close(a["averaged"], (a["seen"] + b["seen"]) / 2)
    assert (
        a["sent"] <= 7 * 4 * (a["n"] + 3 * 16) and a["sent"] >= 6 * 4 * a["n"]
    )  # buckets are padded a little


def _ends_early(rank: int) -> None:
    r = Run("ring", comm_timeout=30.0)
    r.train(4 if rank == 0 else 2)


def test_a_worker_whose_data_ends_early_is_named() -> None:
    """No hang: the one that still waits says who ended, and when."""
    first, second = outcomes(2, _ends_early)
    assert second.exit_code == 0, second.error
    assert first.exit_code == 1 and "worker 1 ended after 2 steps" in first.error.lower()


def _one_asks(rank: int) -> str:
    r = Run("ring", comm_timeout=3.0)
    r.train(2)
    try:
        if rank == 0:
            r.plugin.distance()
        else:
            torch.distributed.barrier()
    except (PeerLost, RuntimeError) as error:
        return type(error).__name__ + str(error)
    return ""


def test_a_collective_call_on_one_worker_ends_within_the_deadline() -> None:
    try:
        result = run(2, _one_asks)[0]
    except RuntimeError as error:  # the other worker may be torn down by the first
        result = str(error)
    assert "PeerLost" in result and "worker 1 did not answer" in result.lower()


def test_attach_says_what_is_wrong(monkeypatch: pytest.MonkeyPatch) -> None:
    accelerate = accelerator()
    plugin = DecentralizedPlugin(topology="ring")
    with pytest.raises(LaunchError, match="before attach"):
        plugin.distance()
    with pytest.raises(LaunchError, match="was given a Linear"):
        plugin.attach(nn.Linear(1, 1))
    plugin.attach(accelerate)
    for again in (plugin, DecentralizedPlugin()):
        with pytest.raises(LaunchError, match="attached already"):
            again.attach(accelerate)
    with pytest.raises(LaunchError, match="join_uneven_inputs"):
        accelerate.join_uneven_inputs([model()])
    late = accelerator()
    late.prepare(model())
    with pytest.raises(LaunchError, match="right after"):
        DecentralizedPlugin().attach(late)
    with pytest.raises(SettingsError, match="1 in all"):
        DecentralizedPlugin(hosts="2,2").attach(accelerator())


@pytest.mark.parametrize(
    "kind", [DistributedType.DEEPSPEED, DistributedType.FSDP, DistributedType.MEGATRON_LM]
)
def test_accelerators_that_shard_are_refused(kind: DistributedType, request) -> None:
    request.addfinalizer(lambda: AcceleratorState._reset_state(reset_partial_state=True))
    accelerate = fake_sharding_accelerator(kind)
    with pytest.raises(LaunchError, match=kind.value):
        DecentralizedPlugin(topology="ring").attach(accelerate)


def test_several_processes_that_accelerate_does_not_see(monkeypatch: pytest.MonkeyPatch) -> None:
    """torchrun on a machine without accelerator, and an Accelerator that was not told so."""
    accelerate = accelerator()
    monkeypatch.setenv("WORLD_SIZE", "4")
    with pytest.raises(LaunchError, match="ACCELERATE_USE_CPU=true"):
        DecentralizedPlugin(topology="ring").attach(accelerate)
    with pytest.raises(LaunchError, match="4 separate trainings"):
        DecentralizedPlugin(topology="allreduce").attach(accelerate)


def test_an_optimizer_without_its_model_takes_no_step() -> None:
    accelerate = accelerator()
    DecentralizedPlugin(topology="ring").attach(accelerate)
    net = model()
    optimizer = accelerate.prepare(torch.optim.SGD(net.parameters(), lr=0.1))
    net(torch.randn(4, WIDTH)).sum().backward()
    with pytest.raises(ParameterError, match="accelerator.prepare"):
        optimizer.step()
    accelerate.prepare(net)
    optimizer.step()


def test_an_optimizer_that_gossips_already_is_refused() -> None:
    accelerate = accelerator()
    DecentralizedPlugin(topology="ring").attach(accelerate)
    net = model()
    optimizer = decentralize(torch.optim.SGD(net.parameters(), lr=0.1), "ring")
    with pytest.raises(DecentralizedError, match="gossips already"):
        accelerate.prepare(net, optimizer)


def _asks_too_early(rank: int) -> str:
    accelerate = accelerator()
    plugin = DecentralizedPlugin(topology="ring").attach(accelerate)
    try:
        with plugin.averaged(model()):
            return ""
    except ParameterError as error:
        return str(error)


def test_the_consensus_of_a_model_that_was_not_prepared() -> None:
    assert all("prepare(model, optimizer)" in text for text in run(2, _asks_too_early))


def test_changed_settings_are_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO", logger="hf_decentral"):
        plugin = DecentralizedPlugin(topology="ring", accum=2, order="awc").attach(accelerator())
        plugin.accelerator.prepare(model())
        plugin.accelerator.prepare(model())
    assert (
        caplog.messages.count("hf-decentral: 1 worker trains alone.\n  Settings: accum=2.\n  Device: CPU.")
        == 1
    )

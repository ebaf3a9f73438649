"""The compressed methods under a real optimizer: on processes, over files, with bad numbers."""

from __future__ import annotations

import io
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hf_decentral import gossip
from hf_decentral.errors import MismatchError, ParameterError, SettingsError
from hf_decentral.sync.gossip import decentralize
from hf_decentral.sync.transport import InMemoryTransport, Transport
from tests.processes import outcomes, run
from tests.sync.cases import order_of, train_one, train_stacked
from tests.sync.launches import shared_transport

WORKERS = 4
TINY, WHOLE = 1e-5, 4.0  # megabytes of a bucket: one parameter each, or all in one
SHAPES = ((7, 5), (5,), (3, 2, 4), (), (11, 3), (0,))  # odd sizes, one element, none
FEWER = (*SHAPES[:4], SHAPES[5])  # for tiny buckets, each of which takes its own messages
CASES: dict[str, dict[str, Any]] = {
    "choco": {"averaging": "choco(top_k(0.2), 0.3)", "order": "atc"},
    "choco behind": {"averaging": "choco(low_rank(1))", "order": "awc"},
    "deepsqueeze": {"averaging": "deepsqueeze(int4, 0.5)", "order": "atc"},
    "deepsqueeze behind": {"averaging": "deepsqueeze(low_rank(2), 0.3)", "order": "awc"},
    "moniqua": {"averaging": "moniqua(4)", "order": "atc"},
    "moniqua behind": {"averaging": "moniqua", "order": "awc"},
    "powergossip": {"averaging": "powergossip", "order": "atc"},
    "powergossip behind": {"averaging": "powergossip(2)", "order": "awc", "topology": "base_graph"},
    "powergossip late": {
        "averaging": "powergossip",
        "order": "awc",
        "topology": "every(2, ring)",
        "delay": 2,
    },
    # Its mean over all is one collective, which sums in an order of its own.
    "scalecom": {"averaging": "scalecom(0.3, 0.7)", "order": "atc", "topology": "complete"},
    "scalecom rarely": {"averaging": "scalecom(0.3)", "order": "atc", "topology": "every(3, complete)"},
}


def beginning(case: str, bucket_mb: float) -> list[Tensor]:
    generator = torch.Generator().manual_seed(0)
    dtype = torch.float64 if case.startswith("scalecom") else torch.float32
    shapes = FEWER if bucket_mb == TINY else SHAPES
    return [torch.randn(shape, generator=generator, dtype=torch.float64).to(dtype) for shape in shapes]


def one(case: str, bucket_mb: float, transport: Transport) -> tuple[list[torch.nn.Parameter], Optimizer]:
    """The parameters of one worker among processes."""
    params = [torch.nn.Parameter(p) for p in beginning(case, bucket_mb)]
    how = {"topology": "ring", "bucket_mb": bucket_mb, "transport": transport} | CASES[case]
    return params, decentralize(torch.optim.Adam(params, lr=0.05), **how)


def stacked(case: str, bucket_mb: float = WHOLE) -> tuple[list[torch.nn.Parameter], Optimizer]:
    """The parameters of all of them."""
    params = [torch.nn.Parameter(p.expand(WORKERS, *p.shape).clone()) for p in beginning(case, bucket_mb)]
    how = {"topology": "ring", "bucket_mb": bucket_mb, "transport": InMemoryTransport(WORKERS)} | CASES[case]
    return params, decentralize(torch.optim.Adam(params, lr=0.05), **how)


def copies(params: list[torch.nn.Parameter]) -> list[Tensor]:
    return [p.detach().clone() for p in params]


def trained(worker: int, case: str, bucket_mb: float, stop: bool, transport: Transport) -> list[Tensor]:
    """Seven steps; if ``stop``, with a new start from a file after four."""
    params, optimizer = one(case, bucket_mb, transport)
    train_one(params, optimizer, 4, worker)
    if stop:
        file = io.BytesIO()
        torch.save({"optimizer": optimizer.state_dict(), "params": copies(params)}, file)
        gossip(optimizer).stop_gossip_and_forbid_steps()
        file.seek(0)
        saved = torch.load(file, weights_only=True)
        params, optimizer = one(case, bucket_mb, transport)
        for p, value in zip(params, saved["params"], strict=True):
            p.data.copy_(value)
        optimizer.load_state_dict(saved["optimizer"])
    train_one(params, optimizer, 3, worker)
    values = copies(params)
    gossip(optimizer).stop_gossip_and_forbid_steps()
    return values


def on_processes(worker: int, cases: list[str], bucket_mb: float, stop: bool) -> dict[str, list[Tensor]]:
    with shared_transport() as transport:
        return {case: trained(worker, case, bucket_mb, stop, transport) for case in cases}


def compare_with_the_simulator(there: list[dict[str, list[Tensor]]], bucket_mb: float) -> None:
    for case in CASES:
        params, optimizer = stacked(case, bucket_mb)
        for steps in (4, 3):
            train_stacked(params, optimizer, steps, WORKERS)
        assert (len(gossip(optimizer).wait_and_get_buckets()) > 1) == (bucket_mb == TINY)
        for w in range(WORKERS):
            for p, result in zip(params, there[w][case], strict=True):
                if case.startswith("scalecom"):
                    torch.testing.assert_close(result, p.detach()[w], rtol=0, atol=1e-12)
                else:
                    assert torch.equal(result, p.detach()[w]), (case, w)


@pytest.mark.processes
def test_processes_equal_the_simulator() -> None:
    there = run(WORKERS, on_processes, list(CASES), WHOLE, False)
    for other in there[1:]:  # ScaleCom gives all processes one model
        assert all(map(torch.equal, there[0]["scalecom"], other["scalecom"]))
    compare_with_the_simulator(there, WHOLE)


def resumed(worker: int) -> tuple[dict[str, list[Tensor]], dict[str, list[Tensor]]]:
    """All cases with a stop; and without one, those whose bits the simulator does not give."""
    summed = [case for case in CASES if case.startswith("scalecom")]
    return on_processes(worker, list(CASES), TINY, True), on_processes(worker, summed, TINY, False)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_resume_is_bitwise_and_many_buckets_equal_the_simulator() -> None:
    results = run(WORKERS, resumed)
    compare_with_the_simulator([again for again, _ in results], TINY)
    for again, whole in results:
        for case, values in whole.items():
            assert all(torch.equal(a, b) for a, b in zip(values, again[case], strict=True)), case


def far(worker: int) -> None:
    """Worker 2 walks away from the others."""
    p = torch.nn.Parameter(torch.zeros(10))
    optimizer = decentralize(torch.optim.SGD([p], lr=1.0), "ring", averaging="moniqua(8, 1)", order="atc")
    for _ in range(50):
        p.grad = torch.full_like(p, -0.45 if worker == 2 else 0.0)
        optimizer.step()


@pytest.mark.processes
def test_moniqua_stops_all_processes_where_workers_are_too_far_apart() -> None:
    messages = [outcome.error for outcome in outcomes(WORKERS, far)]
    assert all(messages)
    named = [error for error in messages if "ParameterError" in error and "'moniqua'" in error]
    assert any("worker 2" in error and "bound 1" in error for error in named)
    assert all("PeerLost" in error for error in messages if error not in named)


@pytest.mark.parametrize("case", [case for case in CASES if CASES[case]["order"] == "atc"])
def test_nan_on_one_worker(case: str) -> None:
    """Parameters that travel arrive as NaN; in differences, and in what a sparse code leaves out, nothing."""
    params, optimizer = stacked(case)
    train_stacked(params, optimizer, 3, WORKERS)
    with torch.no_grad():
        params[0][1, 3, 2] = torch.nan
    # No local step: the guard would drop one whose gradient is not finite, and a moment would keep it.
    for group in optimizer.param_groups:
        group["lr"] = 0.0
    for p in params:
        p.grad = torch.zeros_like(p)
    optimizer.step()
    gossip(optimizer).apply_pending_exchange()
    bad = torch.isnan(params[0].detach())
    spreads = case in ("deepsqueeze", "moniqua")
    assert bad[1, 3, 2] or case.startswith("scalecom")
    assert bad[0].any() == spreads
    assert not bad[3].any()  # on the other side of the ring
    assert all(p.detach().isfinite().all() for p in params[1:])


@pytest.mark.parametrize("case", sorted(CASES))
def test_an_empty_bucket_is_exchanged(case: str) -> None:
    p = torch.nn.Parameter(torch.ones(WORKERS, 0))
    how = {"topology": "ring", "transport": InMemoryTransport(WORKERS)} | CASES[case]
    optimizer = decentralize(torch.optim.SGD([p], lr=0.1), **how)
    for _ in range(4):
        p.grad = torch.zeros_like(p)
        optimizer.step()
    gossip(optimizer).apply_pending_exchange()


@pytest.mark.parametrize("case", sorted(CASES))
def test_complex_parameters_are_refused(case: str) -> None:
    p = torch.nn.Parameter(torch.ones(WORKERS, 3, dtype=torch.complex64))
    how = {"topology": "ring", "transport": InMemoryTransport(WORKERS)} | CASES[case]
    with pytest.raises(SettingsError, match="(?i)real parameters"):
        decentralize(torch.optim.SGD([p]), **how)


def test_directions_of_another_rank_are_refused() -> None:
    params, optimizer = stacked("powergossip")
    train_stacked(params, optimizer, 3, WORKERS)
    state = optimizer.state_dict()
    state["hf_decentral"]["averaging"] = "powergossip(2)"
    params = [torch.nn.Parameter(p.detach().clone()) for p in params]
    other = torch.optim.Adam(params, lr=0.05)
    decentralize(other, "ring", averaging="powergossip(2)", order="atc", transport=InMemoryTransport(WORKERS))
    other.load_state_dict(state)
    with pytest.raises(MismatchError, match="directions"):
        gossip(other).wait_and_get_buckets()


def sent_and_told(
    averaging: str, topology: str, workers: int, caplog: pytest.LogCaptureFixture
) -> tuple[float, str]:
    """Megabytes of a step, and the warnings of a run with 64 kilobytes of parameters for each worker."""
    caplog.clear()
    p = torch.nn.Parameter(torch.zeros(workers, 128, 128))
    wire = InMemoryTransport(workers)
    optimizer = decentralize(
        torch.optim.SGD([p], lr=0.1), topology, order=order_of(averaging), averaging=averaging, transport=wire
    )
    p.grad = torch.zeros_like(p)
    optimizer.step()
    return wire.sent_bytes / 1e6, caplog.text


@pytest.mark.parametrize("averaging", ["int8", "top_k(0.25)", "moniqua", "powergossip(16)"])
def test_compression_that_sends_more_than_plain_warns(
    averaging: str, caplog: pytest.LogCaptureFixture
) -> None:
    plain, output = sent_and_told("plain", "complete", 16, caplog)
    assert not output
    coded, output = sent_and_told(averaging, "complete", 16, caplog)
    assert coded > plain
    assert 0 <= output.find(f"{coded:.3g} MB") < output.find(f"{plain:.3g} MB")
    assert repr(averaging) in output and "one_peer_exponential" in output
    assert not sent_and_told(averaging, "complete", 16, caplog)[1]  # once is enough
    assert not sent_and_told(averaging, "ring", 16, caplog)[1]
    assert not sent_and_told(averaging, "complete", 3, caplog)[1]


def test_scalecom_that_sends_more_than_plain_is_refused(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(SettingsError, match="ScaleCom.* bytes"):
        sent_and_told("scalecom(0.8)", "complete", 4, caplog)
    plain, _ = sent_and_told("plain", "complete", 4, caplog)
    for fraction in (1.0, 0.66):  # all numbers need no places
        assert sent_and_told(f"scalecom({fraction})", "complete", 4, caplog)[0] <= plain


def test_after_a_round_that_the_method_refused_comes_another() -> None:
    x = nn.Parameter(0.45 * torch.arange(5.0).unsqueeze(1))
    optimizer = decentralize(
        torch.optim.SGD([x], lr=0.1), "ring", averaging="moniqua(8, 1)", transport=InMemoryTransport(5)
    )
    x.grad = torch.zeros_like(x)
    with pytest.raises(ParameterError, match="bound"):
        optimizer.step()
    gossip(optimizer).apply_pending_exchange()
    assert torch.equal(x.flatten(), 0.45 * torch.arange(5.0))  # nothing of it has arrived
    with torch.no_grad():
        x.mul_(0.1)
    optimizer.step()
    optimizer.step()
    assert 0 < gossip(optimizer).distance() < 0.05

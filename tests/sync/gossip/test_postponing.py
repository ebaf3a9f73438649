"""``postpone_exchange`` moves a step's exchange behind logging and evaluation, and changes no result."""

from contextlib import nullcontext

import pytest
import torch

from hf_decentral.sync.gossip import decentralize, gossip
from tests import processes
from tests.sync.cases import works

SETTINGS = [
    *({"topology": "complete", "averaging": name} for name in ("plain", "int4", "top_k(0.25)")),
    *({"topology": "aer", "order": order} for order in ("atc", "cta")),
    {"topology": "one_peer_exponential", "averaging": "push_sum"},
    {"topology": "every(3, aer)", "delay": 2},
    *(
        {"topology": "complete", "averaging": name, "order": order}
        for name in ("powergossip", "diloco", "gradient_tracking")
        for order in ("awc", "atc")
        if works(name, "complete", order, 2)
    ),
]


def train(rank, settings, postpone):
    """Return the evaluated means, the final weights, and the bytes sent inside and after each context."""
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 8)
    optimizer = decentralize(torch.optim.Adam(model.parameters(), 0.1), model=model, **settings)
    handle = gossip(optimizer)
    torch.manual_seed(rank)
    means, sent = [], []
    for step in range(9):
        with handle.postpone_exchange() if postpone else nullcontext():
            model(torch.randn(4, 8)).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            if step % 2:
                with handle.averaged(model):
                    means.append(model.weight.detach().clone())
            if step == 6:
                handle.average_parameters()
            handle.wait_for_exchange()
            inside = handle.sent_bytes
        handle.wait_for_exchange()
        sent.append(handle.sent_bytes - inside)
    handle.remove()
    return torch.stack([*means, model.weight.detach()]), sent


def train_both_ways(rank):
    return [[train(rank, settings, postpone) for postpone in (False, True)] for settings in SETTINGS]


@pytest.fixture(scope="module")
def results():
    return processes.run(2, train_both_ways)


@pytest.mark.parametrize("number", range(len(SETTINGS)), ids=[str(each) for each in SETTINGS])
@pytest.mark.processes
def test_weights_and_means_are_the_same_bit_for_bit(results, number):
    for worker in results:
        (plain, _), (postponed, _) = worker[number]
        assert torch.equal(plain, postponed)


@pytest.mark.processes
def test_parameters_are_sent_on_exit_even_after_an_evaluation(results):
    (_, plain), (_, postponed) = results[0][0]
    assert plain == [0] * 9
    assert [sent > 0 for sent in postponed] == [step != 6 for step in range(9)]

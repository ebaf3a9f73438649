"""torch.compile around a whole step: forward, backward and ``optimizer.step()``."""

import pytest
import torch
from torch import nn

from hf_decentral.plugin.plugin import DecentralizedPlugin
from tests.plugin.loops import accelerator
from tests.processes import run

pytestmark = pytest.mark.processes

SETTINGS = {
    "awc": {"topology": "ring"},
    "cta": {"topology": "ring", "order": "cta"},
    "int4": {"topology": "allreduce", "averaging": "int4", "hosts": "1,1"},
    "switch": {"topology": "then(ring, 2, allreduce)"},
    "auto": {"topology": "auto"},
}


def _train(rank, settings, compiles):
    graphs, own = [], accelerator()
    DecentralizedPlugin(**settings).attach(own)
    torch.manual_seed(0)
    model = nn.Linear(4, 2)
    model, optimizer = own.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5))

    def step(x):
        own.backward((model(x) - 1).square().mean())
        optimizer.step()
        optimizer.zero_grad()

    def backend(graph, inputs):
        graphs.append(graph)
        return graph.forward

    torch.compiler.reset()
    step, counts = torch.compile(step, backend=backend) if compiles else step, []
    for x in torch.randn(8, 3, 4, generator=torch.Generator().manual_seed(rank)):
        step(x)
        counts.append(torch._dynamo.utils.counters["frames"]["total"])
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    return {"weights": weights, "graphs": len(graphs), "traced": counts}


def _all(rank):
    """Worker 0 compiles; its neighbour would only trace the same code."""
    return {
        name: [_train(rank, settings, compiles) for compiles in (False, rank == 0)]
        for name, settings in SETTINGS.items()
    }


@pytest.fixture(scope="module")
def workers():
    return run(2, _all, timeout=400)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", SETTINGS)
def test_a_compiled_step_trains_as_the_eager_one_and_is_not_traced_again(workers, name):
    for eager, compiled in (worker[name] for worker in workers):
        torch.testing.assert_close(compiled["weights"], eager["weights"])
    _, compiled = workers[0][name]
    assert compiled["graphs"] and compiled["traced"][-1] == compiled["traced"][3]

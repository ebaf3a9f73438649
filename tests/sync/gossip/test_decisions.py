"""A run stops if its workers decide differently on what gossip cannot average, and only then."""

import itertools

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import prune

from hf_decentral import DecentralizedError, decentralize, gossip
from hf_decentral.sync.gossip.decisions import DecisionCheck
from tests.processes import run_cases

pytestmark = pytest.mark.processes
STEPS, FIRST_MASK = 20, 4
MASK = torch.rand(16, 16, generator=torch.Generator().manual_seed(0)) < 0.5


class Net(nn.Module):
    """Has zeros in its gradients that come from the data: rows, dead units, and an expert for each worker."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.rows = nn.Embedding(64, 16)
        self.layer = nn.Linear(16, 16)
        self.norm = nn.BatchNorm1d(16)
        self.experts = nn.ModuleList(nn.Linear(16, 16) for _ in range(2))
        self.adapter = nn.Parameter(torch.zeros(16, 16))

    def forward(self, rank):
        x = self.rows(torch.arange(4) + 4 * rank)
        x = self.norm(self.layer(x)).relu()
        return (self.experts[rank](x) + x[:, :4] @ self.adapter[4 * rank : 4 * rank + 4] - 1).square().mean()


class Dealt(torch.optim.SGD):
    """Updates each parameter on one process, and sends the result to the others."""

    def step(self):
        shared = self.param_groups[0]["params"][:3]
        gradients = [p.grad for p in shared]
        for index, p in enumerate(shared):
            p.grad = p.grad if index % 2 == dist.get_rank() else None
        super().step()
        for index, p in enumerate(shared):
            p.grad = gradients[index]
            self.send(p.data, index % 2)

    def send(self, weights, owner):
        dist.broadcast(weights, owner)


class DealtBySum(Dealt):
    def send(self, weights, owner):
        dist.all_reduce(weights.mul_(owner == dist.get_rank()))


class SharesStatistics(torch.optim.Adam):
    def step(self):
        dist.all_reduce(torch.ones(1))
        dist.broadcast(torch.ones(1), 0)
        super().step()


class GathersNorms(torch.optim.SGD):
    def step(self):
        dist.all_gather([torch.ones(1), torch.ones(1)], torch.ones(1))
        super().step()


def record_seen_units(net, step):
    net.layer.register_buffer("is_seen", torch.arange(16) % 2 == dist.get_rank())


def take_batched_gradients(net, step):
    rows = net.layer(torch.ones(16))
    torch.autograd.grad(rows, net.layer.weight, torch.eye(16), is_grads_batched=True)


def three_tensors(net):
    return [net.rows.weight, net.layer.weight, net.layer.bias]


def smallest(weight):
    return weight.abs() <= weight.abs().median()


def prune_once(net, step):
    if step == FIRST_MASK:
        prune.l1_unstructured(net.layer, "weight", 0.5)


def prune_equal_weights(net, step):
    if step == FIRST_MASK:
        gossip(net.optimizer).average_parameters()
        prune.l1_unstructured(net.layer, "weight", 0.5)


def choose_mask(net, step):
    if step == FIRST_MASK:
        net.mask = ~smallest(net.layer.weight.grad)


def mask_by_hook(net, step):
    choose_mask(net, step)
    if step == FIRST_MASK:
        net.layer.weight.register_hook(lambda gradient: gradient * net.mask)


def mask_by_buffer(net, step):
    if step == FIRST_MASK:
        net.layer.register_buffer("keep", smallest(net.layer.weight.grad))


def mask_weights(net, step):
    choose_mask(net, step)
    net.layer.weight.data.mul_(net.mask)


def mask_gradient(net, step):
    net.layer.weight.grad *= net.mask


def mask_equally(net, step):
    net.layer.weight.grad *= MASK


def mask_weights_equally(net, step):
    net.layer.weight.data.mul_(MASK)


def mask_rows(net, step):
    net.layer.weight.grad[:5] = 0


def mask_at_random(net, step):
    generator = torch.Generator().manual_seed(2 * step + dist.get_rank())
    net.layer.weight.grad *= torch.rand(16, 16, generator=generator) < 0.5


def clamp(net, step):
    net.layer.weight.data.clamp_(min=0)


def clamp_columns(net, step):
    net.layer.weight.data[:, :3].clamp_(max=0)


def cancel_gradients(net, step):
    """Add a micro-batch that cancels other elements on each worker, as those of an L1 loss can."""
    bias = net.norm.bias
    slopes = torch.ones(16)
    slopes[dist.get_rank() :: 2] = -1
    bias.grad = None
    signs = torch.tensor([1.0, 1.0, -1.0, -1.0] * 4)
    (bias @ signs).backward()
    (bias @ (signs * slopes)).backward()


def skip_on_one_worker(net, step):
    mask_equally(net, step)
    if dist.get_rank():
        net.optimizer.zero_grad(set_to_none=False)


def warm_up(net, step):
    net.optimizer.param_groups[0]["lr"] = 0.05 * step


STREAM = {"averaging": "stream(4, 1)", "hosts": [0, 1]}
# For each case: its options, the last step in which it may stop, and a part of the error.
STOPS = {
    "dealt": ({"make": lambda net: Dealt(three_tensors(net), 0.1)}, 1, "Dealt was given"),
    "dealt with a warm-up": (
        {"make": lambda net: Dealt(three_tensors(net), 0.1), "before": warm_up},
        2,
        "divides the parameters",
    ),
    "dealt by sums": ({"make": lambda net: DealtBySum(net.parameters(), 0.1, 0.9)}, 1, "divides"),
    "pruned": ({"after": prune_once}, FIRST_MASK + 1, "the weights of parameter 'layer.weight'"),
    "weights": ({"after": mask_weights}, 11, "the weights of parameter 'layer.weight'"),
    "gradient": ({"after": choose_mask, "before": mask_gradient}, 11, "the gradient of parameter 'layer"),
    "hook": ({"after": mask_by_hook}, 11, "the gradient of parameter 'layer.weight'"),
    "buffer": ({"after": mask_by_buffer}, 11, "'keep'"),
    "streamed": ({"before": mask_equally, **STREAM}, 3, "masks single elements"),
}
TRAINS = {
    "zeros from the data": {},
    "clipped": {"before": lambda net, _: nn.utils.clip_grad_norm_(net.parameters(), 0.01)},
    "shared statistics": {"make": lambda net: SharesStatistics(net.parameters(), 0.01)},
    "updates that are rounded away": {"make": lambda net: GathersNorms([net.layer.weight], 1e-20)},
    "a record about units": {"after": record_seen_units},
    "batched gradients": {"before": take_batched_gradients},
    "equal pruning": {"after": prune_equal_weights},
    "equal masks": {"before": mask_equally, "after": mask_weights_equally},
    "random masks": {"before": mask_at_random},
    "clamped": {"after": clamp},
    "clamped in part": {"after": clamp_columns},
    "cancelled": {"before": cancel_gradients},
    "skipped": {"before": skip_on_one_worker},
    "streamed rows": {"before": mask_rows, **STREAM},
    "streamed zeros": {"before": mask_equally, "after": mask_weights_equally, **STREAM},
    "cta": {"order": "cta"},
}


def train(rank, name):
    """Return the step and the text of this worker's first error, and how often it has used the store."""
    options = dict(STOPS[name][0] if name in STOPS else TRAINS[name])
    make = options.pop("make", lambda net: torch.optim.Adam(net.parameters(), 0.01))
    before, after = (options.pop(key, lambda *_: None) for key in ("before", "after"))
    net = Net()
    net.mask = torch.ones(16, 16)
    optimizer = net.optimizer = decentralize(make(net), "complete", model=net, **options)
    errors, published = [], itertools.count()

    # Only one worker may find a mask wrong. It continues here, so that all cases can share one launch.
    def record_errors(method):
        def call(*args):
            try:
                method(*args)
            except DecentralizedError as error:
                errors.append((step + 1, str(error)))

        return call

    publish = DecisionCheck._publish
    with pytest.MonkeyPatch.context() as patch:
        for method in ("before_averaging", "compare_pruning", "after_update"):
            patch.setattr(DecisionCheck, method, record_errors(getattr(DecisionCheck, method)))
        patch.setattr(DecisionCheck, "_publish", lambda *args: (next(published), publish(*args))[1])
        for step in range(STEPS):
            optimizer.zero_grad()
            net(rank).backward()
            before(net, step)
            optimizer.step()
            after(net, step)
    gossip(optimizer).remove()
    assert name == "hook" or all(p._backward_hooks is None for p in net.parameters())
    return errors[:1], next(published)


@pytest.fixture(scope="module")
def results():
    return run_cases(2, train, {name: (name,) for name in (*STOPS, *TRAINS)})


@pytest.mark.parametrize("name", STOPS)
def test_different_decisions_stop_the_run(results, name):
    _, last_step, text = STOPS[name]
    step, message = min(error for errors, _ in results[name] for error in errors)
    assert step <= last_step
    assert text in message and "`method: compression`" in message


@pytest.mark.parametrize("name", TRAINS)
def test_a_legitimate_job_trains(results, name):
    assert [errors for errors, _ in results[name]] == [[], []]


@pytest.mark.parametrize("name", ["zeros from the data", "clipped", "random masks", "clamped"])
def test_a_job_without_masks_sends_nothing(results, name):
    assert [published for _, published in results[name]] == [0, 0]

"""Anchors follow loaded weights, and stay equal on all workers."""

import copy
import os
import pickle
import subprocess
import sys

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from hf_decentral import averaging, decentralize, gossip
from hf_decentral.sync.transport import InMemoryTransport
from tests.processes import run
from tests.sync.cases import order_of

OUTER = [("diloco", 0), ("diloco(int4)", 0), ("sparseloco", 2), ("streaming_diloco(int4, 2)", 1)]


class Training:
    def __init__(self, method, delay=None, topology="every(2, complete)", rank=None):
        self.model, self.rank = torch.nn.ParameterList([torch.zeros(3, 64)]), rank or 0
        self.x = self.model[0]
        self.optimizer = torch.optim.SGD([self.x], lr=1e-4)
        how = {"order": order_of(method), "averaging": method, "delay": delay, "model": self.model}
        decentralize(
            self.optimizer, topology, transport=InMemoryTransport(3) if rank is None else None, **how
        )

    def steps(self, count):
        for _ in range(count):
            seed = 10 * gossip(self.optimizer).step + self.rank
            self.x.grad = torch.randn(3, 64, generator=torch.Generator().manual_seed(seed))
            gossip(self.optimizer).loss = torch.ones(3)
            self.optimizer.step()
        return self.x.detach().clone()

    def load(self, values):
        self.model.load_state_dict({"0": torch.as_tensor(values).expand(3, 64)})


@pytest.mark.parametrize("case", [*OUTER, *((name, None, "complete") for name in averaging.names())], ids=str)
def test_training_continues_from_loaded_weights(case):
    training = Training(*case)
    training.steps(2)
    training.load(1.0)
    for _ in range(4):
        x = training.steps(3)
        # Sparse differences deliver the jump piece by piece, which spreads the workers around their mean.
        assert ((x.mean(0) if case[0] in ("choco", "top_k") else x) - 1).abs().max() < 0.05


@pytest.mark.parametrize("case", OUTER, ids=str)
def test_loading_recovers_from_divergence(case):
    training = Training(*case)
    training.steps(1)
    training.x.data.fill_(torch.nan)
    training.steps(5)
    training.load(1.0)
    assert (training.steps(8) - 1).abs().max() < 0.05


@pytest.mark.parametrize("case", OUTER, ids=str)
@pytest.mark.parametrize("since_load", [0, 1, 2, 4, 6])
@pytest.mark.parametrize("weights_first", [False, True])
def test_resume_is_exact_in_either_order(case, since_load, weights_first):
    whole, resumed = Training(*case), Training(*case)
    whole.steps(4)
    whole.load(1.0)
    weights, state = whole.steps(since_load), copy.deepcopy(whole.optimizer.state_dict())
    resumed.steps(1)
    if weights_first:
        resumed.load(weights)
    resumed.optimizer.load_state_dict(state)
    if not weights_first:
        resumed.load(weights)
    assert torch.equal(resumed.steps(6), whole.steps(6))


@pytest.mark.parametrize("method", ["diloco(int4)", "streaming_diloco(int4)", "sparseloco", "scalecom"])
def test_the_host_reads_nothing_before_a_round_lands(method):
    """Under NCCL a read would wait for the transfer, which should overlap with the next steps."""
    training, reads = Training(method, delay=1), []

    class Reads(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            reads.append(func is torch.ops.aten._local_scalar_dense.default)
            return func(*args, **(kwargs or {}))

    training.steps(1)
    with Reads():
        gossip(training.optimizer).after_step()
        gossip(training.optimizer).wait_for_exchange()
    assert gossip(training.optimizer).sent_bytes and reads and not any(reads)


def test_a_copy_of_the_model_loads_weights_without_the_package():
    saved = pickle.dumps(Training("diloco").model)
    assert b"hf_decentral.sync.gossip" not in saved
    model = copy.deepcopy(pickle.loads(saved))
    model.load_state_dict({"0": torch.ones(3, 64)})
    assert model[0].eq(1).all()


def loaded_on_one_rank(rank):
    ends = {}
    for action in ("nothing", "swap", "load"):
        training = Training("diloco(int4)", rank=rank)
        own = training.steps(3)
        if rank == 0 and action != "nothing":
            training.load(3.0)
        if rank == 0 and action == "swap":
            training.load(own)
        ends[action] = training.steps(5)
    return ends


@pytest.mark.processes
def test_a_load_on_one_rank_is_averaged_and_a_restored_one_changes_nothing():
    results = run(3, loaded_on_one_rank)
    for ends in results:
        assert torch.equal(ends["swap"], ends["nothing"])
        assert torch.equal(ends["load"], results[0]["load"])
        assert (ends["load"] - 1).abs().max() < 0.05


ANCHORS = """
import random, torch
from hf_decentral import averaging, topology
from hf_decentral.sync.gossip.bucket import BucketTransfer
from hf_decentral.sync.transport import InMemoryTransport

draw = random.Random(0)
for name in ("diloco(int4)", "diloco(bf16)", "sparseloco(0.5, 0.7)"):
    method, state, x = averaging.build(name), averaging.State(), torch.zeros(3, 64)
    method.prepare(x, (), [(0, (64,))], state)
    for step in range(4):
        x += torch.tensor([draw.random() for _ in range(192)]).view(3, 64)
        exchange = method(x, topology.build("complete", 3)(0), state)
        BucketTransfer(exchange, x, InMemoryTransport(3), step, 0, True).result()
    print(name, hash(tuple(state["anchor"][0].tolist())))
"""


@pytest.mark.exhaustive
@pytest.mark.processes
def test_anchors_are_equal_with_and_without_fused_multiply_add(capsys):
    exec(ANCHORS, {})
    env = {**os.environ, "ATEN_CPU_CAPABILITY": "default"}
    unfused = subprocess.check_output([sys.executable, "-c", ANCHORS], env=env, text=True)
    assert unfused == capsys.readouterr().out

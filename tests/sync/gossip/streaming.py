"""A small training under streamed gossip, and the oracle of its rule in float64."""

import copy
import math
from collections import defaultdict
from itertools import chain

import numpy as np
import torch

from hf_decentral import decentralize, gossip
from hf_decentral.job.planner.stream import format_stream
from hf_decentral.sync.gossip.stream.rule import (
    Turns,
)
from hf_decentral.sync.transport import InMemoryTransport
from tests.sync.cases import OPTIMIZERS, SHAPES, gradient, parameters
from tests.sync.codecs.oracles import approximate_by_factors, approximate_by_signs

LR = 0.05
CLOSE_ENOUGH = math.sqrt(0.1)  # the shared model's distance from the mean, over the distance trained
LARGER_SHAPES = ((70, 40), (40,), (24, 4, 15), ())  # with matrices that are worth factors
GPT2_SHAPES = [(50257, 768), *[(768, 2304), (2304,), (768, 3072), (3072, 768), (768,)] * 12]
WITH_FACTORS = {"averaging": "stream(5, 2, 2)", "shapes": LARGER_SHAPES}


class Training:
    """The workers of `hosts` in this process, or, with `worker`, one of them in its own."""

    def __init__(
        self, hosts, averaging="stream(3, 2)", optimizer=None, dtype=torch.float64, worker=None, shapes=SHAPES
    ):
        self.workers = range(len(hosts)) if worker is None else [worker]
        self.is_stacked = worker is None
        start = [p.expand(len(hosts), *p.shape) if self.is_stacked else p for p in parameters(dtype, shapes)]
        self.model = torch.nn.ParameterList(p.clone() for p in start)
        params = list(self.model)
        build = OPTIMIZERS.get(optimizer, optimizer)
        self.optimizer = build(params) if optimizer else torch.optim.SGD(params, lr=LR)
        transport = InMemoryTransport(len(hosts)) if self.is_stacked else None
        how = {"averaging": averaging, "hosts": hosts, "transport": transport, "model": self.model}
        self.handle = gossip(decentralize(self.optimizer, "complete", **how))

    def train(self, steps):
        for step in range(self.handle.step, self.handle.step + steps):
            for k, (p, rows) in enumerate(zip(self.model, self.weights(), strict=True)):
                grads = [gradient(x, worker, step, k) for worker, x in zip(self.workers, rows, strict=True)]
                p.grad = torch.stack(grads).view_as(p) if p.requires_grad else None
            self.optimizer.step()
        return self

    def weights(self):
        return [p.detach().clone() if self.is_stacked else p.detach()[None].clone() for p in self.model]

    def evaluated(self):
        with self.handle.averaged(self.model):
            return self.weights()

    def shared(self):
        """Return the shared model, which lags, once for each worker."""
        model = self.handle.exchange.model
        return [z.clone().expand(len(self.workers), *z.shape) for z in model.values[::-1]]

    def save(self):
        return copy.deepcopy((self.model.state_dict(), self.optimizer.state_dict()))

    def load(self, saved):
        self.model.load_state_dict(saved[0])
        self.optimizer.load_state_dict(saved[1])
        return self


def are_equal(first, second):
    return all(torch.equal(a, b) for a, b in zip(first, second, strict=True))


def distance(first, second):
    return math.sqrt(sum(float((a - b).square().sum()) for a, b in zip(first, second, strict=True)))


def means(weights):
    return [x.mean(0) for x in weights]


def find_destination(training, outer_lr=1.0):
    """Return the mean and the owners' residuals, at which the stream would arrive without updates."""
    model = training.handle.exchange.model
    found = [z + outer_lr * (x.detach().mean(0) - z) for x, z in zip(model.params, model.values, strict=True)]
    for chunk in model.residuals.chunks:
        rows = found[chunk.parameter].view(-1, chunk.columns).narrow(0, chunk.first_row, chunk.rows)
        rows += model.residuals.view(chunk)
    return found[::-1]


def quantize(d, chunk):
    if chunk.rank:
        return approximate_by_factors(d, chunk.rank)
    return approximate_by_signs(d, chunk.has_column_scales)


def follow_rule(hosts, schedule, steps, shapes, owners, direction=lambda g: g, outer_lr=1.0):
    """Return each worker's weights and the shared model, by the formulas of the manual."""
    machines = [[w for w, host in enumerate(hosts) if host == m] for m in dict.fromkeys(hosts)]
    z = [p.numpy().reshape(math.prod(p.shape[:1]), -1).copy() for p in parameters(torch.float64, shapes)]
    x = [np.stack([matrix] * len(hosts)) for matrix in z]
    residuals = [np.zeros_like(matrix) for matrix in z]
    last = len(shapes) - 1  # parameters are sent in the order of the backward pass
    turns = Turns(shapes[::-1], schedule, owners)
    in_flight = defaultdict(list)
    outer_lrs = [1.0] * (2 * schedule.period + 1) + [outer_lr] * steps  # by step, counted from 1
    for t in range(1, steps + 1):
        unsent = [weights - shared for weights, shared in zip(x, z, strict=True)]
        for k, rows, _, sent in chain.from_iterable(in_flight.values()):
            for machine, q in zip(machines, sent, strict=True):
                unsent[k][machine, rows] -= q
        for k, shape in enumerate(shapes):
            for w, weights in enumerate(x[k]):
                g = gradient(torch.from_numpy(weights).view(shape), w, t - 1, k)
                weights += (outer_lrs[t - 1] / outer_lrs[t] - 1) * unsent[k][w]
                weights -= LR / outer_lrs[t] * direction(g).numpy().reshape(weights.shape)
            for machine in machines:
                x[k][machine] = x[k][machine].mean(0)
        for k, rows, chunk, sent in in_flight.pop(t - schedule.delay, ()):
            mean = sum(len(machine) / len(hosts) * q for machine, q in zip(machines, sent, strict=True))
            if owners:
                exact = outer_lrs[t - schedule.delay] * mean
                mean = quantize(exact + residuals[k][rows] / 2, chunk)
                residuals[k][rows] += exact - mean
            z[k][rows] += mean
            for machine, q in zip(machines, sent, strict=True):
                x[k][machine, rows] += mean - q
        for chunk in turns.get_fragment(t):
            k, rows = last - chunk.parameter, slice(chunk.first_row, chunk.first_row + chunk.rows)
            sent = [quantize(x[k][m[0], rows] - z[k][rows], chunk) for m in machines]
            in_flight[t].append((k, rows, chunk, sent))
    return x, z


def check_against_rule(hosts, schedule, shapes=SHAPES):
    training = Training(hosts, format_stream(schedule), shapes=shapes).train(30)
    machines = len(set(hosts))
    assert_follows(training, *follow_rule(hosts, schedule, 30, shapes, machines if machines > 2 else 0))


def assert_follows(training, x, z):
    for k, (weights, shared) in enumerate(zip(training.weights(), training.shared(), strict=True)):
        np.testing.assert_allclose(weights.numpy().reshape(x[k].shape), x[k], rtol=0, atol=1e-12)
        for worker in shared:
            np.testing.assert_allclose(worker.numpy().reshape(z[k].shape), z[k], rtol=0, atol=1e-12)

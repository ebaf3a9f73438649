"""An example of asynchronous pairwise averaging (AD-PSGD, arXiv 1710.06952) with real processes.

    torchrun --nproc-per-node 4 scripts/examples/ad_psgd.py

In each step, an odd worker sends its parameters to a random even neighbour while it computes. A thread of
that neighbour replaces its own parameters with the mean and sends the mean back. Even workers never wait, and
odd ones wait only for that thread, so there is no deadlock. Averaging writes to a flat copy of the
parameters, so the model does not change during forward and backward.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from threading import Lock

import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral import topology
from hf_decentral.tools.simulator.members import Neighbours, find_neighbours, find_partners

DEADLINE = timedelta(minutes=10)
"""The timeout for a message from another worker, which includes that worker's compute time."""

_ASK, _PARAMETERS, _MEAN = 0, 1, 2  # tags of messages


class AsyncPairs:
    """Averages the parameters of this process with its neighbours', in pairs.

    Args:
        params: the parameters to average, of one dtype and with the same shapes on every worker.
        neighbours: each worker's possible partners.
        seed: seeds the choice of partners.
    """

    def __init__(self, params: Iterable[Tensor], neighbours: Neighbours, seed: int = 0) -> None:
        self.worker = dist.get_rank()
        self.averages = 0
        pairs = find_partners(neighbours, split=True)
        self._partners = pairs[self.worker]
        self._random = random.Random(f"{seed}/{self.worker}")
        self._params = [p.detach() for p in params]
        self._x = torch.cat([p.flatten().cpu() for p in self._params])
        self._inbox = torch.empty_like(self._x)
        self._group = dist.new_group(backend="gloo", timeout=DEADLINE)
        self._writing = Lock()
        self._answering = Lock()
        askers = [worker for worker, near in enumerate(pairs) if self.worker in near]
        self._threads = ThreadPoolExecutor(1 + len(askers))
        self._answers = [self._threads.submit(self._answer_requests, worker) for worker in askers]
        self._average = self._start_average()

    @contextmanager
    def local_step(self) -> Iterator[None]:
        """Load the averaged parameters for an optimizer step, and start the next average on exit."""
        self._finish_average()
        with self._writing:
            self._copy_to_model()
            yield
            self._x.copy_(torch.cat([p.flatten().cpu() for p in self._params]))
        self._average = self._start_average()

    def close(self) -> None:
        """Stop averaging. An even worker keeps answering until all its odd neighbours have closed."""
        self._finish_average()
        for partner in self._partners:
            self._send(torch.tensor(False), partner, _ASK)
        for answer in self._answers:
            answer.result()
        self._copy_to_model()
        self._threads.shutdown()

    def _start_average(self) -> Future[None] | None:
        return (
            self._threads.submit(self._request_average, self._random.choice(self._partners))
            if self._partners
            else None
        )

    def _finish_average(self) -> None:
        """Wait for the pending average, and raise any error from the background threads."""
        for task in (self._average, *(answer for answer in self._answers if answer.done())):
            if task is not None:
                task.result()

    def _request_average(self, partner: int) -> None:
        self._send(torch.tensor(True), partner, _ASK)
        self._send(self._x, partner, _PARAMETERS)
        self._receive(self._x, partner, _MEAN)
        self.averages += 1

    def _answer_requests(self, asker: int) -> None:
        """Average with one odd worker as often as it asks."""
        asks = torch.tensor(True)
        while self._receive(asks, asker, _ASK):
            with self._answering:  # one after the other, since they share the inbox
                self._receive(self._inbox, asker, _PARAMETERS)
                with self._writing:
                    self._x.add_(self._inbox).mul_(0.5)
                    self._inbox.copy_(self._x)
                self._send(self._inbox, asker, _MEAN)
                self.averages += 1

    def _send(self, message: Tensor, to: int, tag: int) -> None:
        dist.send(message, to, group=self._group, tag=tag)

    def _receive(self, message: Tensor, sender: int, tag: int) -> Tensor:
        try:
            dist.recv(message, sender, group=self._group, tag=tag)
        except RuntimeError as error:
            raise RuntimeError(f"worker {sender} did not answer worker {self.worker}") from error
        return message

    @torch.no_grad()
    def _copy_to_model(self) -> None:
        parts = self._x.split([p.numel() for p in self._params])
        for p, part in zip(self._params, parts, strict=True):
            p.copy_(part.view_as(p))


def train(steps: int = 200) -> tuple[Tensor, int]:
    """Fit a linear model whose weights should become 1. Return the mean weights and the averages taken."""
    torch.manual_seed(0)  # all workers begin with the same model
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    torch.manual_seed(dist.get_rank())  # and have data of their own
    ring = topology.build("ring", dist.get_world_size())
    pairs = AsyncPairs(model.parameters(), find_neighbours(ring))
    for _ in range(steps):  # workers may take different numbers of steps
        x = torch.randn(16, 8)
        torch.nn.functional.mse_loss(model(x), x.sum(1, keepdim=True)).backward()
        with pairs.local_step():
            optimizer.step()
        optimizer.zero_grad()
    pairs.close()
    mean = model.weight.detach().clone()
    dist.all_reduce(mean)
    return mean / dist.get_world_size(), pairs.averages


if __name__ == "__main__":
    dist.init_process_group("gloo")
    weight, averages = train()
    print(f"worker {dist.get_rank()}: {averages} averages, mean weights {weight.tolist()}")
    dist.destroy_process_group()

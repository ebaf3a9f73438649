"""The method of "From Promise to Practice" (arXiv 2410.11998) in plain torch, without this package.

    torchrun --standalone --nproc-per-node 4 scripts/examples/paper_method.py

Workers send no gradients. They average their weights in small groups while they compute, and step with
AccumAdam. docs/architecture.md maps each part to the package's files.
"""

from collections.abc import Iterable

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters


def list_aer_rounds(hosts: list[list[int]]) -> list[list[list[int]]]:
    """Return the groups of ranks that average in each round of AER, the alternating exponential ring."""
    if len(hosts).bit_count() != 1:
        raise ValueError(f"there are {len(hosts)} hosts; this example needs 1, 2, 4, 8, ...")
    rounds = []
    for distance in (2**k for k in range(len(hosts).bit_length() - 1)):
        pairs = [(hosts[i], hosts[i + distance]) for i in range(len(hosts)) if not i & distance]
        for turn in (1, 0):  # half of the pairs use the network, while the other hosts average internally
            groups = []
            for number, (left, right) in enumerate(pairs):
                groups += [left + right] if number % 2 == turn else [left, right]
            rounds.append(groups)
    return rounds or [hosts]


class AccumAdam:
    """Adam whose moments are updated once per window of steps, by the window's less noisy mean gradient."""

    def __init__(self, weights: Tensor, lr: float, window: int) -> None:
        self.lr = lr
        self.window = window
        self.beta1 = 0.9
        self.beta2 = 0.999
        self.eps = 1e-8
        self.m, self.v, self.mean_grad = (torch.zeros_like(weights) for _ in range(3))

    def compute_update(self, grad: Tensor, step: int) -> Tensor:
        """Return what to subtract from the weights in this step, which is counted from 0."""
        windows = step // self.window + 1
        # The update takes the newest gradient into account, but the stored moments do not keep it.
        m = self.m.lerp(grad, 1 - self.beta1) / (1 - self.beta1**windows)
        v = self.v.lerp(grad**2, 1 - self.beta2) / (1 - self.beta2**windows)
        self.mean_grad += grad / self.window
        if (step + 1) % self.window == 0:
            self.m.lerp_(self.mean_grad, 1 - self.beta1)
            self.v.lerp_(self.mean_grad**2, 1 - self.beta2)
            self.mean_grad.zero_()
        return self.lr * m / (v.sqrt() + self.eps)


def train(model: nn.Module, batches: Iterable[tuple[Tensor, Tensor]], hosts: list[list[int]]) -> None:
    """Train on this worker's batches. All workers must start with equal weights, and end with their mean."""
    groups = [dist.new_subgroups_by_enumeration(ranks)[0] for ranks in list_aer_rounds(hosts)]
    params = list(model.parameters())
    weights = parameters_to_vector(params).detach()
    optimizer = AccumAdam(weights, lr=0.01, window=4)
    for step, (inputs, targets) in enumerate(batches):
        group = groups[step % len(groups)]
        average = weights / group.size()
        exchange = dist.all_reduce(average, group=group, async_op=True)
        # While the weights are in flight, the worker computes the gradient at its local ones.
        loss = nn.functional.mse_loss(model(inputs), targets)
        grad = parameters_to_vector(torch.autograd.grad(loss, params))
        exchange.wait()
        weights = average - optimizer.compute_update(grad, step)
        vector_to_parameters(weights, params)
    dist.all_reduce(weights)
    vector_to_parameters(weights / dist.get_world_size(), params)


def main() -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(1, 32), nn.Tanh(), nn.Linear(32, 1))
    torch.manual_seed(1 + dist.get_rank())  # each worker draws other samples of a sine
    batches = [(x, x.sin()) for x in torch.randn(400, 16, 1)]
    train(model, batches, hosts=[[rank] for rank in range(dist.get_world_size())])
    if dist.get_rank() == 0:
        x = torch.randn(1000, 1)
        print(f"Validation loss {nn.functional.mse_loss(model(x), x.sin()):.4f} (predicting 0: 0.43)")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()

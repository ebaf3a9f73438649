"""Balance two virtual GPUs, of which the first is far faster: with free memory, without, and with graphs."""

import time

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader

from hf_decentral import DecentralizedPlugin
from hf_decentral.features.balance.device import uses_cuda_graphs
from tests.virtual_gpu.install import CARD


def count_most_passes() -> int:
    """Train, and return the most passes that a worker had in a step."""
    accelerator, model = Accelerator(), torch.nn.Linear(256, 256)
    plugin = DecentralizedPlugin("allreduce").attach(accelerator)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01))
    passes = [0]
    for batch in plugin.balance(DataLoader(torch.ones(64, 256), 4), count_labels=len):
        time.sleep(0.08 * len(batch) * accelerator.process_index)
        accelerator.backward(model(batch).mean())
        optimizer.step()
        optimizer.zero_grad()
        passes[-1] += 1
        passes += [0] * accelerator.sync_gradients
    return max(plugin.gather(max(passes)))


def check_graphs_are_found() -> None:
    for mode in ("default", "reduce-overhead", "max-autotune", "max-autotune-no-cudagraphs"):
        wrapped, in_place, forward = (torch.nn.Linear(2, 2) for _ in range(3))
        in_place.compile(mode=mode)
        forward.forward = torch.compile(forward.forward, mode=mode)
        for module in (torch.compile(wrapped, mode=mode), in_place, forward):
            found = uses_cuda_graphs(Accelerator(), [torch.nn.Sequential(module)])
            assert found == (mode in ("reduce-overhead", "max-autotune")), mode


if __name__ == "__main__":
    assert count_most_passes() == 2
    CARD.total_memory = 3 * 256 * 256 * 4  # weights, gradients and DDP's bucket
    assert count_most_passes() == 1
    check_graphs_are_found()

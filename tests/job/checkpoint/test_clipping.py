"""A loop's checkpoint records how its gradients were clipped, and a switch of the method uses that."""

import pytest
import torch

from hf_decentral import AccumAdamW, DecentralizedPlugin
from hf_decentral.features.export.export import export_checkpoint
from tests.plugin import loops
from tests.processes import run

SIZE = 400  # so that the norm of a worker's gradient is about 20


def train(topology, max_norm, steps, load=None, save=None):
    """Train on pure noise, and return the sum of the second moment without its bias."""
    accelerator = loops.accelerator()
    DecentralizedPlugin(topology, averaging="plain").attach(accelerator)
    model = torch.nn.Linear(SIZE, 1, bias=False)
    optimizer = torch.optim.AdamW(model.parameters())
    if topology != "allreduce":
        optimizer = AccumAdamW(model.parameters(), accum=1)
    model, optimizer = accelerator.prepare(model, optimizer)
    if load:
        accelerator.load_state(load)
    for _ in range(steps):
        accelerator.backward(model(torch.randn(SIZE)).sum())
        accelerator.clip_grad_norm_(model.parameters(), max_norm=max_norm)
        optimizer.step()
        optimizer.zero_grad()
    if save:
        accelerator.save_state(save)
    square = sum_second_moment(optimizer.state_dict())
    accelerator.free_memory()
    return square


def sum_second_moment(state):
    entry = state["state"][0]
    return float(entry["exp_avg_sq"].sum() / (1 - 0.999 ** int(entry["step"])))


def switch_both_ways(rank, folder):
    """Return each second moment after a switch, over that of a run which has always had the new method."""
    torch.manual_seed(rank)
    ratios = {}
    for max_norm in (1.0, 17.0, float("inf")):  # under All-Reduce the norm is about 14
        saved = {
            name: train(name, max_norm, 40, save=folder / f"{name} {max_norm}")
            for name in ("ring", "allreduce")
        }
        for old, new in (("ring", "allreduce"), ("allreduce", "ring")):
            ratios[max_norm, new] = train(new, max_norm, 0, load=folder / f"{old} {max_norm}") / saved[new]
    train("ring", 1.0, 0, load=folder / "ring 1.0", save=folder / "saved again")
    return ratios


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_clipping_loop_continues_with_the_moments_of_its_new_method(tmp_path):
    for ratios in run(2, switch_both_ways, tmp_path):
        assert ratios == pytest.approx(dict.fromkeys(ratios, 1), rel=0.12)
    for name in ("ring 1.0", "saved again"):
        export_checkpoint(tmp_path / name, stock := tmp_path / f"{name} as stock")
        assert sum_second_moment(torch.load(stock / "optimizer.bin")) == pytest.approx(1, rel=0.01)

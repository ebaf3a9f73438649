"""Float64 oracles and short runs of the examples whose workers hold different models or parts of one."""

import copy
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch


def example(name):
    torch.manual_seed(0)
    return SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[2] / f"scripts/examples/{name}.py")))


def close(a, b):
    return all(torch.allclose(p, q, rtol=0, atol=1e-12) for p, q in zip(a, b, strict=True))


def test_dimat_undoes_a_permutation():
    dimat = example("dimat")
    own, x = dimat.mlp().double(), torch.randn(200, dimat.FEATURES).double()
    other = copy.deepcopy(own)
    for layer in (0, 2):
        dimat.permute(other, layer, torch.randperm(dimat.WIDTH).tolist())
    assert close(own(x), other(x))
    for match in (True, False):
        merged = dimat.merge(own, [own, other], [0.5, 0.5], x, match)
        assert close(merged.parameters(), own.parameters()) == match
    assert dimat.train(True, 1, 15) < dimat.train(False, 1, 15)


def test_subnetworks_are_disjoint_and_train_the_whole_model():
    ist = example("independent_subnetworks")
    slices = ist.partition(4)
    for layer, share in enumerate((4, 16, 4)):
        owners = torch.zeros(ist.SIZES[layer : layer + 2])
        for own in slices:
            owners[own[layer]] += 1
            assert owners[own[layer]].numel() * share == owners.numel()
        assert owners.max() == 1
    loss, size = ist.train(True, 2, 10)
    assert loss < 1.2 and size == 4 * (8 * 32 + 32 * 32 + 32 * 10)
    assert ist.train(False, 1, 1)[1] == 4 * (8 * 128 + 128 * 128 + 128 * 10)


def test_the_subspace_boundary_is_lossless():
    subspace = example("subspace_networks")
    small, batch = subspace.Pipeline(4, torch.float64), subspace.batch()
    full = copy.deepcopy(small)
    loss, size = small.backpropagate(*batch)
    assert full.backpropagate(*batch, compress=False) == pytest.approx((loss, 8 * size), abs=1e-12)
    assert close(*([p.grad for p in model.parameters()] for model in (small, full)))
    assert subspace.train(4, 15)[0] < 0.8 * loss


def test_exact_experts_combine_to_the_flow_of_all_data():
    diffusion = example("diffusion_experts")
    data, x, t = torch.randn(9, 2).double(), torch.randn(5, 2).double(), 0.6

    def exact(points):
        scores = -(x[:, None] - t * points).square().sum(-1) / (2 * (1 - t) ** 2)
        return (scores.softmax(1) @ points - x) / (1 - t), scores.logsumexp(1)

    flows, logits = map(torch.stack, zip(*map(exact, data.split([2, 7])), strict=True))
    assert close(diffusion.combine(flows, logits.T), exact(data)[0])
    assert close(diffusion.combine(flows, logits.T, top1=True), diffusion.combine(flows, 1e9 * logits.T))
    experts, router = diffusion.train(60)
    assert all(torch.equal(p[0], p[1]) for p in router.parameters())
    assert not any(torch.equal(p[0], p[1]) for p in experts.parameters())
    samples = diffusion.generate(experts, router, False, 100, 10)
    assert (samples.norm(dim=1) - diffusion.RADIUS).abs().mean() < 0.8  # noise has 1.75

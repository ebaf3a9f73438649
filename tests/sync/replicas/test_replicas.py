"""Fingerprints tell a real difference between replicas from the rounding of unequal hardware."""

import pytest
import torch

from hf_decentral.sync.replicas.replicas import (
    compute_param_fingerprints,
    find_replica_drift,
    is_replica_check_due,
)


def drift(first, *others):
    return find_replica_drift(
        first, [compute_param_fingerprints(params.values()) for params in (first, *others)]
    )


def parameters(dtype=torch.float32):
    torch.manual_seed(0)
    shapes = {"matrix": (300, 200), "scalar": (), "empty": (0,)}
    found = {name: torch.randn(shape) for name, shape in shapes.items()}
    return {
        name: p.to(dtype) for name, p in (found | {"ones": torch.ones(4096), "zeros": torch.zeros(5)}).items()
    }


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.complex64])
def test_one_changed_element_is_found_and_named(dtype):
    changed = parameters(dtype)
    changed["matrix"][17, 3] += 0.5
    found = drift(parameters(dtype), parameters(dtype), changed)
    assert (found.replicas, found.names, found.worst) == ([2], ["matrix"], "matrix")
    assert found.distance == pytest.approx(0.5 / parameters()["matrix"].norm().item(), rel=0.05)


def test_rounding_is_no_drift_but_one_small_update_is():
    def moved(by):
        return {name: p * (1 + by * torch.randn_like(p)) for name, p in parameters().items()}

    assert drift(parameters(), moved(1e-6)) is None
    assert drift(parameters(), moved(1e-4)).replicas == [1]


def test_weights_that_are_not_finite_differ_only_from_finite_ones():
    broken = parameters()
    broken["ones"][0] = torch.nan
    assert drift(broken, broken) is None and drift(parameters(), broken).worst == "ones"
    assert drift({}, {}) is None


def test_replicas_are_checked_early_and_then_regularly():
    assert [step for step in range(601) if is_replica_check_due(step)] == [10, 50, 100, 200, 400, 600]

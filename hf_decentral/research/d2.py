"""D2 (exact diffusion), which removes the bias of heterogeneous data with a correction term."""

from __future__ import annotations

import torch
from torch import Tensor

from hf_decentral.errors import SettingsError
from hf_decentral.rounds import Round
from hf_decentral.sync.gossip.averaging.base import (
    Averaging,
    Exchange,
    GossipPlan,
    State,
    check_constant_mixing_weights,
    combine_plan_checks,
    require_order,
)
from hf_decentral.sync.gossip.averaging.vectors import get_scratch_buffer, make_zero_state_initializer
from hf_decentral.sync.transport.wire import Send

_SLACK = 1e-9


def d2() -> Averaging:
    """Return the averaging method D2 (exact diffusion), which corrects the bias that workers with different
    data cause. With the mixing matrix ``M``: ``x <- M (h + c);  c <- x - h``.

    ``h`` are the parameters after the local step of any optimizer, and ``c`` is the correction. For SGD these
    are the iterates of ``x_next = M (2 x - x_prev - lr (g - g_prev))`` (Tang et al. 2018, arXiv 1803.07068;
    Yuan et al. 2017, arXiv 1702.05122). They reach the exact optimum with a constant learning rate, and send
    no more than a plain average.

    ``M`` must be the same in every step, with eigenvalues above -1/3, as in ``lazy(ring)``. ``c`` accumulates
    the rounding error of all rounds, so long runs need float32 or better.
    """
    check = combine_plan_checks(
        require_order("atc"), check_constant_mixing_weights, _check_d2_is_stable_on_topology
    )
    return Averaging(
        _run_d2_round, make_zero_state_initializer("correction"), check, joins=False, delays=False
    )


def _run_d2_round(x: Tensor, round: Round, state: State) -> Exchange:
    c = state["correction"]
    payload = get_scratch_buffer(state, "payload", x)
    sums = yield Send(round, payload.copy_(x).add_(c), into=payload)
    torch.sub(sums, x, out=c)
    return x.copy_(sums)


def _check_d2_is_stable_on_topology(plan: GossipPlan) -> None:
    topology = plan.topology
    factor = compute_d2_spectral_radius(topology(0).matrix()) if topology.workers > 1 else 0.0
    if not factor < 1 - _SLACK:
        raise SettingsError(
            f"averaging={plan.averaging!r} was given with topology {topology.name!r}, under which it "
            f"multiplies a difference between workers by {factor:.3f} in each step",
            "expected a factor below 1: for symmetric weights, eigenvalues above -1/3",
            f"write 'lazy({topology.name})', which keeps half of each worker's own parameters",
        )


def compute_d2_spectral_radius(weights: Tensor) -> float:
    """Return the worst-case factor by which a D2 step without gradients multiplies the differences between
    workers, for the mixing matrix ``M`` in ``weights``. D2 is stable if it is below 1.

    The factor is the largest absolute root of ``z^2 - 2 l z + l`` over the eigenvalues ``l`` of ``M``,
    leaving out the eigenvalue 1 of the workers' mean. For a real ``l`` it is below 1 if ``-1/3 < l < 1``.
    """
    rest = weights - 1.0 / len(weights)
    solve = torch.linalg.eigvalsh if torch.equal(rest, rest.T) else torch.linalg.eigvals
    values = solve(rest).to(torch.complex128)
    root = (values * values - values).sqrt()
    return float(torch.maximum((values + root).abs(), (values - root).abs()).max())

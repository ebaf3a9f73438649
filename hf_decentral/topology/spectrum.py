"""Spectral analysis of a topology: how fast it mixes, and the largest learning rate that is stable on it."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import groupby
from statistics import fmean
from typing import TYPE_CHECKING

from hf_decentral.rounds import Round, Row
from hf_decentral.topology.base import Topology, multiply_mixing_matrices

if TYPE_CHECKING:
    from numpy import ndarray as Array
    from torch import Tensor

_SAMPLES = 4
_DRAWS = 5
MAX_ROUNDS = 20_000
_QUICK_ROUNDS = 1_000
_EXACT = 1e-12  # relative differences below this are rounding error
_SIGNIFICANT = 1e-6  # only a drop from above this to rounding error, in one round, counts as exact
_DOUBLINGS = 40  # squarings in Gelfand's formula; enough for the root of the norm to converge
_SEARCH_STEP = 0.02  # the search for the largest stable step size advances by this much
_SEARCH_LIMIT = 2.2  # no topology is stable above 2, the limit of a single worker


@dataclass(frozen=True)
class Spectrum:
    """The convergence properties of a topology: how fast one cycle of its rounds shrinks the differences
    between workers, and the largest stable learning rate.
    """

    # Rounds after which all workers hold the mean; None if it is only approached, or rounds are redrawn.
    exact: int | None
    # Second largest absolute eigenvalue of a period's product. The spectral gap is 1 minus this.
    second_eigenvalue: float
    contraction: float  # worst-case factor by which a period shrinks differences, `||prod M - J||_2`
    # Largest learning rate times curvature at which adapt-while-combine is stable, if all workers minimize
    # the same quadratic: 1 on the complete graph, 2/3 on a ring. For All-Reduce of gradients, as in stock
    # DDP, it is 2.
    largest_stable_step: float


def spectrum(topology: Topology) -> Spectrum:
    """Compute a topology's mixing rates and largest stable learning rate in float64, over one cycle of its
    rounds, or over 64 rounds if they never repeat.

    This takes about eighty spectral radii of ``[W, W]`` matrices: seconds for a hundred workers or more.
    """
    import torch

    rounds = topology.rounds()
    matrix_of = {round: round.matrix() for round in set(rounds)}
    matrices = [matrix_of[round] for round in rounds]
    mean = torch.full_like(matrices[0], 1.0 / topology.workers)
    rest = multiply_mixing_matrices(matrices) - mean
    # For redrawn rounds the count would hold for one draw only.
    exact = None if topology.list_repeating_rounds() is None else _count_rounds_to_exact_mean(matrices, mean)
    return Spectrum(
        exact=exact,
        second_eigenvalue=0.0 if exact else spectral_radius(rest),
        contraction=0.0 if exact else float(torch.linalg.matrix_norm(rest, 2)),
        largest_stable_step=compute_max_stable_step_size(matrices),
    )


def measure_consensus_contraction(topology: Topology) -> float:
    """Return the mean factor by which a round shrinks the workers' squared distance from their mean,
    ``sum_i |x_i - mean|^2``.

    The mean is over all directions of the differences, and over one period or 64 rounds.

    For a random topology that treats all workers alike, the same factor holds in expectation whatever the
    workers' values are. For its mixing matrices ``M``, the expectation of ``M^T M`` scales all zero-mean
    vectors equally.
    """
    workers = topology.workers
    rounds = topology.rounds()
    squares = fmean(math.fsum(w * w for row in round.rows for _, w in row) for round in rounds)
    return (squares - 1) / (workers - 1) if workers > 1 else 0.0


def compute_max_stable_step_size(matrices: Sequence[Tensor]) -> float:
    """Return the largest learning rate times curvature, ``a``, up to which gossip SGD with the mixing
    matrices ``M_t`` is stable, that is, ``prod_t (M_t - a I)`` has spectral radius <= 1.

    For one symmetric matrix that is 1 plus its smallest eigenvalue.
    """
    import torch

    eye = torch.eye(len(matrices[0]), dtype=torch.float64)
    runs = [list(equal) for _, equal in groupby(matrices, id)]  # a schedule repeats its idle round

    def is_unstable(a: float, slack: float) -> bool:
        period = multiply_mixing_matrices((run[0] - a * eye).matrix_power(len(run)) for run in runs)
        return spectral_radius(period, stop_below=1.0) > 1 + slack

    low = 0.0
    while low < _SEARCH_LIMIT and not is_unstable(low + _SEARCH_STEP, 1e-9):
        low += _SEARCH_STEP
    high = low + _SEARCH_STEP
    while high - low > 1e-7:
        middle = (low + high) / 2
        low, high = (low, middle) if is_unstable(middle, 1e-12) else (middle, high)
    return low


def spectral_radius(matrix: Tensor, *, stop_below: float = 0.0) -> float:
    """Return the largest absolute eigenvalue of a square matrix.

    It uses Gelfand's formula ``||A^k||^(1/k)``, since an eigenvalue solver may fail on a matrix that holds
    only rounding error, as arises for topologies that reach the exact mean.

    Args:
        stop_below: return the first estimate below this. Every estimate is an upper bound on the radius.
    """
    import torch

    power = matrix
    logarithm = 0.0
    for doubling in range(_DOUBLINGS):
        norm = float(torch.linalg.matrix_norm(power))
        if norm == 0.0:
            return 0.0
        logarithm += math.log(norm) / 2**doubling
        if math.exp(logarithm) < stop_below:
            break
        power = power / norm
        power = power @ power
    return math.exp(logarithm)


def _count_rounds_to_exact_mean(matrices: Sequence[Tensor], mean: Tensor) -> int | None:
    """Return the number of rounds after which all workers hold the mean, or None if they never do."""
    import torch

    whole = torch.eye(len(mean), dtype=mean.dtype)
    before = math.inf
    for count, weights in enumerate(matrices, 1):
        whole = weights @ whole
        distance = float((whole - mean).abs().max())
        if distance < _EXACT:
            return count if before > _SIGNIFICANT else None
        before = distance
    return None


@dataclass(frozen=True)
class MixingSpeed:
    """How many rounds a topology needs to reduce the consensus distance by a given factor."""

    rounds: int | None  # None if the limit on rounds was reached first
    # The round after which the distance is zero. None if it never is, and for redrawn rounds, where the
    # count would hold for one draw only.
    exact_after: int | None = None
    # `"run"` and counted; `"median"` of draws; or `"eigenvalues"`, from which it was computed.
    how: str = "run"


def measure_mixing_speed(
    topology: Topology, factor: float = 1e6, max_rounds: int = MAX_ROUNDS
) -> MixingSpeed:
    """Count the rounds that a topology needs to bring random worker values ``factor`` times closer to their
    mean.

    The rounds are simulated on ``[W, 4]`` normal samples, at a cost proportional to their nonzero mixing
    weights. For a random topology the result is the median of five runs.

    If all workers always receive from the same offsets, as in a ring, counts above a thousand come from the
    formula in :func:`predict_rounds_to_consensus`.
    """
    if topology.list_repeating_rounds() is None:
        draws = [_simulate_mixing(topology, factor, max_rounds, k * max_rounds).rounds for k in range(_DRAWS)]
        middle = sorted(max_rounds + 1 if rounds is None else rounds for rounds in draws)[_DRAWS // 2]
        return MixingSpeed(middle if middle <= max_rounds else None, how="median")
    soon = _simulate_mixing(topology, factor, min(max_rounds, _QUICK_ROUNDS))
    if soon.rounds is None and topology.period == 1 and _is_circulant(topology(0)):
        return MixingSpeed(predict_rounds_to_consensus(topology(0), factor), how="eigenvalues")
    return soon if soon.rounds is not None else _simulate_mixing(topology, factor, max_rounds)


def _simulate_mixing(topology: Topology, factor: float, max_rounds: int, first_step: int = 0) -> MixingSpeed:
    """Apply a topology's rounds to random values, from step ``first_step`` on, and count the rounds until
    their distance from the mean is ``factor`` times smaller.
    """
    import torch

    drawn = (
        torch.randn(topology.workers, _SAMPLES, generator=torch.Generator().manual_seed(0)).double().numpy()
    )
    x = drawn - drawn.mean(0)  # the rounds keep the mean, so what is left is the distance to it
    begin = _frobenius_norm(x)
    if begin == 0.0:  # a single worker is its own mean
        return MixingSpeed(0, 0)
    period = topology.period
    apply = lru_cache(maxsize=period or 1)(lambda step: make_mixing_function(topology(step)))
    before = begin
    needed = None
    for count in range(1, max_rounds + 1):
        step = first_step + count - 1
        x = apply(step % period if period else step)(x)
        left = _frobenius_norm(x)
        if left < _EXACT * begin and before > _SIGNIFICANT * begin:
            return MixingSpeed(needed or count, count)
        if needed is None and left * factor <= begin:
            needed = count
        if needed is not None and left < _SIGNIFICANT * begin:
            return MixingSpeed(needed)
        before = left
    return MixingSpeed(needed)


def predict_rounds_to_consensus(round: Round, factor: float) -> int | None:
    """Return how often a circulant round, such as a ring's, must be repeated to make the workers' distance
    from their mean ``factor`` times smaller in expectation; None if it never is.

    The round's eigenvalues ``l`` are the Fourier transform of a row. I.i.d. initial values have equal energy
    in each of its orthogonal eigenvectors, so ``k`` rounds multiply the squared differences by ``sum |l|^(2
    k) / (W - 1)``.
    """
    import numpy as np

    row = np.zeros(round.workers)
    for j, weight in round.rows[0]:
        row[j] = weight
    magnitudes = np.abs(np.fft.fft(row)[1:])
    if magnitudes.max() > 1 - 1e-14:
        return None
    logs = np.log(magnitudes[magnitudes > 0])

    def is_enough(k: int) -> bool:
        return float(np.exp(2 * k * logs).sum()) * factor**2 <= round.workers - 1

    high = 1
    while not is_enough(high):
        high *= 2
    return 1 + bisect_left(range(1, high), True, key=is_enough)


def _is_circulant(round: Round) -> bool:
    """Return whether all workers receive from the same offsets with the same weights."""
    workers = round.workers
    shifts = {tuple(sorted(((j - i) % workers, w) for j, w in row)) for i, row in enumerate(round.rows)}
    return len(shifts) == 1


def make_mixing_function(round: Round) -> Callable[[Array], Array]:
    """Return a function that multiplies a ``[workers, samples]`` array by the round's sparse mixing matrix.
    Rows that several workers share are computed once.
    """
    import numpy as np

    place: dict[int, int] = {}
    unique: list[Row] = []
    for row in round.rows:
        if id(row) not in place:
            place[id(row)] = len(unique)
            unique.append(row)
    receivers = np.array([place[id(row)] for row in round.rows])
    senders = np.array([j for row in unique for j, _ in row])
    weights = np.array([w for row in unique for _, w in row])[:, None]
    begins = np.cumsum([0, *(len(row) for row in unique[:-1])])
    shared = len(unique) < len(round.rows)

    def apply(x: Array) -> Array:
        sums: Array = np.add.reduceat(x[senders] * weights, begins, axis=0)
        return sums[receivers] if shared else sums

    return apply


def _frobenius_norm(x: Array) -> float:
    return math.sqrt(float((x * x).sum()))

"""A topology in numbers: the bytes of a round, how fast differences between workers shrink, and the learning
rate that it allows."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from statistics import fmean
from typing import TYPE_CHECKING

from hf_decentral.rounds import Round, Row
from hf_decentral.topology.base import Topology, compose_rounds
from hf_decentral.topology.traffic import count_mean_sent as count_mean_sent
from hf_decentral.topology.traffic import count_sent as count_sent

if TYPE_CHECKING:
    from numpy import ndarray as Array
    from torch import Tensor

STARTS, DRAWS = 4, 5
MOST_ROUNDS, _SOON = 20_000, 1_000
_EXACT = 1e-12  # of the differences: nothing but rounding
_LEFT = 1e-6  # what vanishes in one round was larger; what goes little by little gets there otherwise
_DOUBLINGS = 40  # the norm of a power differs from the radius by a factor whose root this makes 1
_STEP, _MOST = 0.02, 2.2  # the limit is looked for in steps of 0.02; one worker alone reaches 2, the most


@dataclass(frozen=True)
class Spectrum:
    """How a period of a topology mixes, and which learning rate it bears."""

    # Rounds after which all workers hold the mean; None where that is only approached, and where rounds are
    # redrawn.
    exact: int | None
    # Second largest modulus of the eigenvalues of a period's product. One less this is the spectral gap.
    second_eigenvalue: float
    contraction: float  # what is left of the differences after a period at worst, `||prod M - J||_2`
    # Largest learning rate times curvature at which adapt-while-combine does not grow, where all workers see
    # one quadratic. The complete graph bears 1, a ring of thirds 2/3. All-Reduce of gradients, as in stock
    # DDP, bears 2.
    largest_stable_step: float


def spectrum(topology: Topology) -> Spectrum:
    """The numbers of one period in float64, or of the first 64 rounds where a topology never repeats.

    It takes the spectral radius of ``[W, W]`` matrices some eighty times: seconds from a hundred workers on.
    """
    import torch

    matrices = [round.matrix() for round in topology.rounds()]
    mean = torch.full_like(matrices[0], 1.0 / topology.workers)
    rest = compose_rounds(matrices) - mean
    # What one draw of rounds takes, another may not.
    exact = None if topology.repeated() is None else _exact(matrices, mean)
    return Spectrum(
        exact=exact,
        second_eigenvalue=0.0 if exact else spectral_radius(rest),
        contraction=0.0 if exact else float(torch.linalg.matrix_norm(rest, 2)),
        largest_stable_step=largest_stable_step(matrices),
    )


def measure_contraction(topology: Topology) -> float:
    """What a round leaves of the squared differences between the workers, ``sum_i |x_i - mean|^2``.

    It is a mean over all their directions, and over the rounds of one period or 64.

    Where rounds are redrawn and treat all workers alike, this is the expected contraction by one round of any
    differences, since the mean of ``M' M`` over the draws is then a multiple of the identity beside the mean.
    """
    workers, rounds = topology.workers, topology.rounds()
    squares = fmean(math.fsum(w * w for row in round.rows for _, w in row) for round in rounds)
    return (squares - 1) / (workers - 1) if workers > 1 else 0.0


def largest_stable_step(matrices: Sequence[Tensor]) -> float:
    """Largest ``a`` up to which the spectral radius of ``prod_t (M_t - a I)`` is at most 1.

    For one symmetric matrix that is 1 plus its smallest eigenvalue.
    """
    import torch

    eye = torch.eye(len(matrices[0]), dtype=torch.float64)

    def grows(a: float, slack: float) -> bool:
        return spectral_radius(compose_rounds(weights - a * eye for weights in matrices)) > 1 + slack

    low = 0.0
    while low < _MOST and not grows(low + _STEP, 1e-9):
        low += _STEP
    high = low + _STEP
    while high - low > 1e-7:
        middle = (low + high) / 2
        low, high = (low, middle) if grows(middle, 1e-12) else (middle, high)
    return low


def spectral_radius(matrix: Tensor) -> float:
    """Largest modulus of the eigenvalues of a square matrix, by Gelfand's formula ``||A^k||^(1/k)``.

    A period that ends in the exact mean leaves nothing but rounding, on which an eigenvalue solver may fail.
    """
    import torch

    power, logarithm = matrix, 0.0
    for doubling in range(_DOUBLINGS):
        norm = float(torch.linalg.matrix_norm(power))
        if norm == 0.0:
            return 0.0
        logarithm += math.log(norm) / 2**doubling
        power = power / norm
        power = power @ power
    return math.exp(logarithm)


def _exact(matrices: Sequence[Tensor], mean: Tensor) -> int | None:
    import torch

    whole = torch.eye(len(mean), dtype=mean.dtype)
    before = math.inf
    for count, weights in enumerate(matrices, 1):
        whole = weights @ whole
        apart = float((whole - mean).abs().max())
        if apart < _EXACT:
            return count if before > _LEFT else None
        before = apart
    return None


@dataclass(frozen=True)
class Speed:
    """How fast the consensus distance of a topology falls."""

    rounds: int | None  # that bring the distance down by the factor asked for; None if so many were not tried
    # The round after which nothing is left of it; None if it only falls. Where rounds are redrawn it is None
    # too: what one draw takes, another may not.
    exact_after: int | None = None
    # `"run"` and counted; `"median"` of draws; or `"eigenvalues"`, from which it was computed.
    how: str = "run"


def measure_mixing(topology: Topology, factor: float = 1e6, most: int = MOST_ROUNDS) -> Speed:
    """Run rounds on random numbers until the consensus distance is ``factor`` times smaller.

    They are run on ``[W, 4]`` numbers of a normal distribution, a sparse round costing as much as it has
    weights. Where every round is the same circulant, as that of a ring, more than a thousand are not run but
    computed: see :func:`rounds_of_circulant`. Where rounds are redrawn it is the median of five stretches.
    """
    if topology.repeated() is None:
        draws = [_run(topology, factor, most, k * most).rounds for k in range(DRAWS)]
        middle = sorted(most + 1 if rounds is None else rounds for rounds in draws)[DRAWS // 2]
        return Speed(middle if middle <= most else None, how="median")
    soon = _run(topology, factor, min(most, _SOON))
    if soon.rounds is None and topology.period == 1 and _is_circulant(topology(0)):
        return Speed(rounds_of_circulant(topology(0), factor), how="eigenvalues")
    return soon if soon.rounds is not None else _run(topology, factor, most)


def _run(topology: Topology, factor: float, most: int, first: int = 0) -> Speed:
    """Count the rounds from step ``first`` on."""
    import torch

    drawn = torch.randn(topology.workers, STARTS, generator=torch.Generator().manual_seed(0)).double().numpy()
    x = drawn - drawn.mean(0)  # the rounds keep the mean, so what is left is the distance to it
    begin = _norm(x)
    if begin == 0.0:  # a single worker is its own mean
        return Speed(0, 0)
    period = topology.period
    apply = lru_cache(maxsize=period or 1)(lambda step: as_operator(topology(step)))
    before, needed = begin, None
    for count in range(1, most + 1):
        step = first + count - 1
        x = apply(step % period if period else step)(x)
        left = _norm(x)
        if left < _EXACT * begin and before > _LEFT * begin:
            return Speed(needed or count, count)
        if needed is None and left * factor <= begin:
            needed = count
        if needed is not None and left < _LEFT * begin:
            return Speed(needed)
        before = left
    return Speed(needed)


def rounds_of_circulant(round: Round, factor: float) -> int | None:
    """Repetitions of a circulant round that make the expected square of the distance ``factor^2`` smaller.

    Its eigenvalues ``l`` are the Fourier transform of a row, and differences that begin as independent
    numbers of one distribution have as much in each of its orthogonal eigenvectors: ``k`` rounds leave
    ``sum |l|^(2 k) / (W - 1)`` of their squares.
    """
    import numpy as np

    row = np.zeros(round.workers)
    for j, weight in round.rows[0]:
        row[j] = weight
    moduli = np.abs(np.fft.fft(row)[1:])
    if moduli.max() > 1 - 1e-14:
        return None
    logs = np.log(moduli[moduli > 0])

    def enough(k: int) -> bool:
        return float(np.exp(2 * k * logs).sum()) * factor**2 <= round.workers - 1

    high = 1
    while not enough(high):
        high *= 2
    return 1 + bisect_left(range(1, high), True, key=enough)


def _is_circulant(round: Round) -> bool:
    """Whether all workers hear the same distances with the same weights."""
    workers = round.workers
    shifts = {tuple(sorted(((j - i) % workers, w) for j, w in row)) for i, row in enumerate(round.rows)}
    return len(shifts) == 1


def as_operator(round: Round) -> Callable[[Array], Array]:
    """The round as a function of ``[W, S]`` numbers; rows that workers share are summed once."""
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
        sums = np.add.reduceat(x[senders] * weights, begins, axis=0)
        return sums[receivers] if shared else sums

    return apply


def _norm(x: Array) -> float:
    return math.sqrt(float((x * x).sum()))

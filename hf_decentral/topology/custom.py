"""Topologies of the user's own, from a graph or from weights, checked before they can spoil a run."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any

from hf_decentral.errors import TopologyError, out_of_range
from hf_decentral.rounds import Round
from hf_decentral.topology.base import Topology, compose_rounds
from hf_decentral.topology.spectrum import spectral_radius
from hf_decentral.topology.static import metropolis

if TYPE_CHECKING:
    from torch import Tensor

Edge = tuple[int, int]
_SLACK = 1e-6  # sums of many weights in single precision are off by less
_ROUNDING = 1e-12  # those in double precision; what is below stays as it was given


def from_graph(graph: Any, workers: int | None = None, name: str | None = None) -> Topology:
    """Every round averages along the edges of an undirected graph, with Metropolis-Hastings weights.

    Args:
        graph: a networkx graph, whose nodes are the workers in their order, or by their numbers where those
            are 0 to ``W - 1``; or a symmetric adjacency matrix ``[W, W]``, a torch or numpy array or nested
            lists, in which everything but zero is an edge; or a list of pairs of workers (so that a 2 x 2
            adjacency matrix must be an array). Loops have no effect.
        workers: number of workers, ``W``; needed where a list of pairs does not end with the last worker.
        name: of the topology; left out, one that is made from the weights.

    Raises:
        TopologyError: the graph is directed or not connected, no such graph, or for other workers.
    """
    count, edges = _read(graph)
    if workers is not None and workers != count:
        if workers < count or not _is_pairs(graph):
            advice = "leave it out, or give another graph"
            raise out_of_range("workers", workers, f"{count}, the workers of the graph", advice)
        count = workers
    edges = {(min(i, j), max(i, j)) for i, j in edges if i != j}
    round = metropolis(count, edges)
    part = find_reachable([round.senders(worker) for worker in range(count)], 0)
    if len(part) < count:
        raise not_connected(sorted(part), sorted(set(range(count)) - part))
    return Topology.cycle(name or f"graph-{round.key}", [round])


def find_reachable(following: Sequence[Iterable[int]], start: int) -> set[int]:
    """The workers to which a way leads from ``start``, itself among them."""
    seen, todo = {start}, [start]
    while todo:
        new = set(following[todo.pop()]) - seen
        seen |= new
        todo += new
    return seen


def _read(graph: Any) -> tuple[int, set[Edge]]:
    """The number of workers and the edges, each in one or both directions."""
    import numpy as np
    from torch import Tensor

    if hasattr(graph, "nodes") and hasattr(graph, "edges"):
        return _of_networkx(graph)
    try:
        if _is_pairs(graph):
            pairs = np.asarray(graph).astype(np.int64, casting="safe").tolist()
            if not pairs or min(chain(*pairs)) < 0:
                raise _no_graph("pairs of workers, numbered from 0")
            return max(chain(*pairs)) + 1, {(i, j) for i, j in pairs}
        array = np.asarray(graph.detach().cpu() if isinstance(graph, Tensor) else graph)
        joined = array.astype(np.float64, casting="safe") != 0
    except (TypeError, ValueError) as error:
        raise _no_graph(str(error)) from error
    if joined.ndim != 2 or joined.shape[0] != joined.shape[1] or not joined.size:
        raise _no_graph(f"an array of shape {list(joined.shape)}")
    oneway = np.argwhere(joined & ~joined.T).tolist()
    if oneway:
        i, j = oneway[0]
        raise _directed_graph(f"row {i} has worker {j} and row {j} has not worker {i}")
    return len(joined), {(i, j) for i, j in np.argwhere(joined).tolist()}


def _is_pairs(graph: Any) -> bool:
    if isinstance(graph, (list, tuple, set, frozenset)):
        return all(isinstance(edge, (list, tuple)) and len(edge) == 2 for edge in graph)
    return hasattr(graph, "shape") and len(graph.shape) == 2 and graph.shape[1] == 2 != graph.shape[0]


def _of_networkx(graph: Any) -> tuple[int, set[Edge]]:
    is_directed: Callable[[], bool] = getattr(graph, "is_directed", lambda: False)
    if is_directed():
        raise _directed_graph("its edges have directions")
    nodes = list(graph.nodes)
    if not nodes:
        raise _no_graph("a graph without nodes")
    numbered = set(nodes) == set(range(len(nodes)))
    worker = {node: node if numbered else k for k, node in enumerate(nodes)}
    return len(nodes), {(worker[edge[0]], worker[edge[1]]) for edge in graph.edges}


def not_connected(one: Sequence[int], other: Sequence[int]) -> TopologyError:
    """A graph in several parts, or one on which numbers go in one direction only."""
    return TopologyError(
        f"nothing leads from {_shown(one)} to {_shown(other)}",
        "expected a way from every worker to every other, over others and within a period",
        f"join the two parts, for example worker {one[0]} and worker {other[0]}",
    )


def _shown(workers: Sequence[int]) -> str:
    shown = ", ".join(map(str, workers[:4]))
    more = f", ... ({len(workers)} in all)" if len(workers) > 4 else ""
    return f"worker{'s' if len(workers) > 1 else ''} {shown}{more}"


def _directed_graph(cause: str) -> TopologyError:
    """A graph with edges in one direction, for which Metropolis weights are not defined."""
    return TopologyError(
        f"the graph is directed: {cause}",
        "Metropolis weights are for undirected graphs",
        "give graph.to_undirected(), or your own weights to custom()",
    )


def _no_graph(cause: str) -> TopologyError:
    """Something that cannot be read as a graph."""
    return TopologyError(
        f"no graph could be read ({cause})",
        "expected a networkx graph, a square adjacency matrix, or a list of pairs of workers",
        "write for example from_graph([(0, 1), (1, 2), (2, 0)])",
    )


def custom(matrix: Any, name: str | None = None, push: bool = False) -> Topology:
    """A topology of your own weights.

    Args:
        matrix: ``[W, W]``, row ``i`` the weights with which worker ``i`` sums what it hears; or several of
            them, one a round, which repeat. Torch and numpy arrays and nested lists will do. Sums that are
            off by the rounding of single precision are scaled.
        name: of the topology; left out, one that is made from the weights.
        push: the weights are for push-sum: column ``j`` says how worker ``j`` splits what it has, and only
            the columns need sum to one. Averaging methods without push-sum refuse such a topology.

    Raises:
        TopologyError: not square, a weight that is negative or no number, a row or a column that does not sum
            to one, workers that never hear each other, or rounds that swap numbers and never average them.
    """
    matrices = _matrices(matrix)
    for number, weights in enumerate(matrices):
        _check(weights, number if len(matrices) > 1 else None, push)
    matrices = [_scaled(weights.clamp(min=0), 0 if push else 1) for weights in matrices]
    _check_mixing(matrices)
    rounds = [Round.from_matrix(weights) for weights in matrices]
    if name is None:
        keys = " ".join(round.key for round in rounds)
        name = f"custom-{hashlib.blake2b(keys.encode(), digest_size=6).hexdigest()}"
    return Topology.cycle(name, rounds, push=push)


def _matrices(given: Any) -> list[Tensor]:
    """One or several ``[W, W]`` in float64."""
    import numpy as np
    import torch

    try:
        if isinstance(given, (list, tuple)):
            given = [m.detach().cpu() if isinstance(m, torch.Tensor) else m for m in given]
        array = np.asarray(given.detach().cpu() if isinstance(given, torch.Tensor) else given)
        stack = torch.from_numpy(array.astype(np.float64, casting="safe"))
    except (TypeError, ValueError) as error:  # ragged, or no numbers
        raise _no_matrix(str(error)) from error
    if stack.ndim not in (2, 3) or stack.shape[-1] != stack.shape[-2] or not stack.numel():
        raise _no_matrix(f"its shape is {list(stack.shape)}")
    return [stack] if stack.ndim == 2 else list(stack)


_ROWS = (
    "rows sum to one: a worker takes a mean of what it hears",
    "divide the row by its sum, or give the bare graph to from_graph(), which finds weights",
)
_COLUMNS = (
    "columns sum to one: what the others take of a worker, and it keeps, is all that it has",
    "make the matrix symmetric, or give the bare graph to from_graph(); push=True is for push-sum, "
    "where only columns must sum to one",
)


def _check(weights: Tensor, number: int | None, push: bool) -> None:
    """Each weight, then each sum; ``number`` is the round's where there are several."""
    where = "" if number is None else f" of round {number}"
    bad = (~weights.isfinite() | (weights < -_ROUNDING)).nonzero().tolist()
    if bad:
        i, j = bad[0]
        raise TopologyError(
            f"row {i}, column {j}{where} has the weight {float(weights[i, j]):g}",
            "weights are 0 or more",
            f"make what worker {i} takes of worker {j} 0 or more, and its row sum to one",
        )
    for name, dim, expected, advice in (("row", 1, *_ROWS), ("column", 0, *_COLUMNS)):
        sums = weights.sum(dim)
        off = ((sums - 1).abs() > _SLACK).nonzero().flatten().tolist()
        if off and not (push and name == "row"):
            total = float(sums[off[0]])
            raise TopologyError(f"{name} {off[0]}{where} sums to {total:.9g}", expected, advice)


def _scaled(weights: Tensor, dim: int) -> Tensor:
    """Weights whose rows (``dim`` 1) or columns sum to one, unless they did so but for rounding."""
    sums = weights.sum(dim, keepdim=True)
    return weights if bool(((sums - 1).abs() < _ROUNDING).all()) else weights / sums


def _check_mixing(matrices: Sequence[Tensor]) -> None:
    """Numbers of every worker must reach every other, and must not come back as they went."""
    import torch

    workers = len(matrices[0])
    linked = torch.stack([weights > 0 for weights in matrices]).any(0)
    senders, receivers = ([row.nonzero().flatten().tolist() for row in way] for way in (linked, linked.T))
    everybody = set(range(workers))
    receiving = find_reachable(receivers, 0)
    if receiving != everybody:
        raise not_connected(sorted(receiving), sorted(everybody - receiving))
    sending = find_reachable(senders, 0)
    if sending != everybody:
        raise not_connected(sorted(everybody - sending), sorted(sending))
    if all(bool((weights.diagonal() > 0).all()) for weights in matrices):
        return  # whoever keeps a part of its own averages
    if spectral_radius(compose_rounds(matrices) - 1 / workers) > 1 - 1e-9:
        raise TopologyError(
            "the rounds pass numbers around and never come nearer to the mean",
            "differences shrink over a period (its second eigenvalue is below 1)",
            "give the workers a weight of their own: (I + M) / 2 will do",
        )


def _no_matrix(cause: str) -> TopologyError:
    """Weights that are not a square matrix of numbers."""
    return TopologyError(
        f"the weights are no matrix ({cause})",
        "expected one of [workers, workers], or several of one size, one for each round",
        "row i holds the weights with which worker i sums what it hears, its own among them",
    )

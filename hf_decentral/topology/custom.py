"""User-defined topologies, built from a graph or from mixing weights and validated before training."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any

from hf_decentral.errors import TopologyError, out_of_range_error
from hf_decentral.rounds import Round
from hf_decentral.topology.base import Topology, multiply_mixing_matrices
from hf_decentral.topology.spectrum import spectral_radius
from hf_decentral.topology.static import build_metropolis_round

if TYPE_CHECKING:
    from torch import Tensor

Edge = tuple[int, int]
_SUM_TOLERANCE = 1e-6  # bounds the rounding of a sum of float32 weights
_ROUNDING = 1e-12  # the same in float64; weights within it are not rescaled


def from_graph(graph: Any, workers: int | None = None, name: str | None = None) -> Topology:
    """Return a static topology on an undirected graph, with Metropolis-Hastings weights.

    Args:
        graph: one of three forms; self-loops are ignored. A networkx graph, whose nodes are the workers: by
            label if the labels are 0 to ``W - 1``, else in their order. A symmetric adjacency matrix
            ``[W, W]`` (torch, numpy or nested lists), in which every nonzero entry is an edge. Or a list of
            pairs of workers; a 2 x 2 adjacency matrix must therefore be an array.
        workers: number of workers, ``W``; needed if a list of pairs does not mention the last worker.
        name: the topology's name; by default derived from the mixing weights.

    Raises:
        TopologyError: the graph is directed, disconnected or unreadable.
        SettingsError: ``workers`` does not match the graph.
    """
    count, edges = _read_graph(graph)
    if workers is not None and workers != count:
        if workers < count or not _is_edge_list(graph):
            advice = "leave it out, or give another graph"
            raise out_of_range_error("workers", workers, f"{count}, the workers of the graph", advice)
        count = workers
    edges = {(min(i, j), max(i, j)) for i, j in edges if i != j}
    round = build_metropolis_round(count, edges)
    part = find_reachable_workers([round.get_in_neighbours(worker) for worker in range(count)], 0)
    if len(part) < count:
        raise _not_connected_error(sorted(part), sorted(set(range(count)) - part))
    return Topology.from_rounds(name or f"graph-{round.fingerprint}", [round])


def find_reachable_workers(successors: Sequence[Iterable[int]], start: int) -> set[int]:
    """Return the workers reachable from ``start``, itself included, given each one's successors."""
    seen = {start}
    todo = [start]
    while todo:
        new = set(successors[todo.pop()]) - seen
        seen |= new
        todo += new
    return seen


def _read_graph(graph: Any) -> tuple[int, set[Edge]]:
    """Return a graph's number of workers and its edges, each in one or both directions."""
    import numpy as np
    from torch import Tensor

    if hasattr(graph, "nodes") and hasattr(graph, "edges"):
        return _read_networkx(graph)
    try:
        if _is_edge_list(graph):
            pairs = np.asarray(graph).astype(np.int64, casting="safe").tolist()
            if not pairs or min(chain(*pairs)) < 0:
                raise _unreadable_graph_error("pairs of workers, numbered from 0")
            return max(chain(*pairs)) + 1, {(i, j) for i, j in pairs}
        array = np.asarray(graph.detach().cpu() if isinstance(graph, Tensor) else graph)
        joined = array.astype(np.float64, casting="safe") != 0
    except (TypeError, ValueError) as error:
        raise _unreadable_graph_error(str(error)) from error
    if joined.ndim != 2 or joined.shape[0] != joined.shape[1] or not joined.size:
        raise _unreadable_graph_error(f"an array of shape {list(joined.shape)}")
    oneway = np.argwhere(joined & ~joined.T).tolist()
    if oneway:
        i, j = oneway[0]
        raise _directed_graph_error(f"entry ({i}, {j}) is an edge, but ({j}, {i}) is not")
    return len(joined), {(i, j) for i, j in np.argwhere(joined).tolist()}


def _is_edge_list(graph: Any) -> bool:
    if isinstance(graph, (list, tuple, set, frozenset)):
        return all(isinstance(edge, (list, tuple)) and len(edge) == 2 for edge in graph)
    return hasattr(graph, "shape") and len(graph.shape) == 2 and graph.shape[1] == 2 != graph.shape[0]


def _read_networkx(graph: Any) -> tuple[int, set[Edge]]:
    is_directed: Callable[[], bool] = getattr(graph, "is_directed", lambda: False)
    if is_directed():
        raise _directed_graph_error("its edges have directions")
    nodes = list(graph.nodes)
    if not nodes:
        raise _unreadable_graph_error("a graph without nodes")
    numbered = set(nodes) == set(range(len(nodes)))
    worker = {node: node if numbered else k for k, node in enumerate(nodes)}
    return len(nodes), {(worker[edge[0]], worker[edge[1]]) for edge in graph.edges}


def _not_connected_error(sources: Sequence[int], unreachable: Sequence[int]) -> TopologyError:
    """Return the error for a graph with no path from the ``sources`` to the ``unreachable`` workers."""
    return TopologyError(
        f"there is no path from {_format_workers(sources)} to {_format_workers(unreachable)}",
        "expected a path from every worker to every other, over the edges of one period",
        f"join the two parts, for example worker {sources[0]} and worker {unreachable[0]}",
    )


def _format_workers(workers: Sequence[int]) -> str:
    shown = ", ".join(map(str, workers[:4]))
    more = f", ... ({len(workers)} in all)" if len(workers) > 4 else ""
    return f"worker{'s' if len(workers) > 1 else ''} {shown}{more}"


def _directed_graph_error(cause: str) -> TopologyError:
    """Return the error for a directed graph, for which Metropolis weights are not defined."""
    return TopologyError(
        f"the graph is directed: {cause}",
        "Metropolis weights are for undirected graphs",
        "give graph.to_undirected(), or your own weights to custom()",
    )


def _unreadable_graph_error(cause: str) -> TopologyError:
    """Return the error for a value that cannot be read as a graph."""
    return TopologyError(
        f"no graph could be read ({cause})",
        "expected a networkx graph, a square adjacency matrix, or a list of pairs of workers",
        "write for example from_graph([(0, 1), (1, 2), (2, 0)])",
    )


def custom(matrix: Any, name: str | None = None, push: bool = False) -> Topology:
    """Return a topology with the given mixing weights.

    Args:
        matrix: ``[W, W]``, where row ``i`` has the weights with which worker ``i`` sums what it receives; or
            several matrices, one per round, which repeat. Torch, numpy or nested lists. Sums that are off
            by float32 rounding are rescaled.
        name: the topology's name; by default derived from the weights.
        push: the weights are for push-sum: column ``j`` says how worker ``j`` splits its values, and only
            the columns must sum to one. Averaging methods without push-sum refuse such a topology.

    Raises:
        TopologyError: a matrix is not square, a weight is negative or not finite, a row or column does not
            sum to one, the graph is disconnected, or the rounds only permute values and never average them.
    """
    matrices = _convert_to_mixing_matrices(matrix)
    for number, weights in enumerate(matrices):
        _check_mixing_matrix(weights, number if len(matrices) > 1 else None, push)
    matrices = [_normalize_rows_or_columns(weights.clamp(min=0), 0 if push else 1) for weights in matrices]
    _check_reaches_consensus(matrices)
    rounds = [Round.from_matrix(weights) for weights in matrices]
    if name is None:
        keys = " ".join(round.fingerprint for round in rounds)
        name = f"custom-{hashlib.blake2b(keys.encode(), digest_size=6).hexdigest()}"
    return Topology.from_rounds(name, rounds, push=push)


def _convert_to_mixing_matrices(array_like: Any) -> list[Tensor]:
    """Convert one or several mixing matrices to a list of ``[W, W]`` float64 tensors."""
    import numpy as np
    import torch

    try:
        if isinstance(array_like, (list, tuple)):
            array_like = [m.detach().cpu() if isinstance(m, torch.Tensor) else m for m in array_like]
        array = np.asarray(array_like.detach().cpu() if isinstance(array_like, torch.Tensor) else array_like)
        stack = torch.from_numpy(array.astype(np.float64, casting="safe"))
    except (TypeError, ValueError) as error:  # ragged, or not numeric
        raise _not_a_matrix_error(str(error)) from error
    if stack.ndim not in (2, 3) or stack.shape[-1] != stack.shape[-2] or not stack.numel():
        raise _not_a_matrix_error(f"its shape is {list(stack.shape)}")
    return [stack] if stack.ndim == 2 else list(stack)


_ROW_SUM_HELP = (
    "rows sum to one: a worker takes a weighted mean of what it receives",
    "divide the row by its sum, or give the bare graph to from_graph(), which finds weights",
)
_COLUMN_SUM_HELP = (
    "columns sum to one, so that averaging keeps the mean of all workers",
    "make the matrix symmetric, or give the bare graph to from_graph(); push=True is for push-sum, "
    "where only columns must sum to one",
)


def _check_mixing_matrix(weights: Tensor, round_index: int | None, push: bool) -> None:
    """Check that a mixing matrix is finite and not negative, and that its rows and columns sum to one (only
    the columns for push-sum). ``round_index`` is for the message, and None for a single matrix.
    """
    where = "" if round_index is None else f" of round {round_index}"
    bad = (~weights.isfinite() | (weights < -_ROUNDING)).nonzero().tolist()
    if bad:
        i, j = bad[0]
        raise TopologyError(
            f"row {i}, column {j}{where} has the weight {float(weights[i, j]):g}",
            "weights are 0 or more",
            f"make worker {i}'s weight for worker {j} 0 or more, and its row sum to one",
        )
    for name, dim, expected, advice in (("row", 1, *_ROW_SUM_HELP), ("column", 0, *_COLUMN_SUM_HELP)):
        sums = weights.sum(dim)
        off = ((sums - 1).abs() > _SUM_TOLERANCE).nonzero().flatten().tolist()
        if off and not (push and name == "row"):
            total = float(sums[off[0]])
            raise TopologyError(f"{name} {off[0]}{where} sums to {total:.9g}", expected, advice)


def _normalize_rows_or_columns(weights: Tensor, dim: int) -> Tensor:
    """Scale the rows (``dim=1``) or columns (``dim=0``) of a mixing matrix to sum to one, unless they do so
    up to rounding.
    """
    sums = weights.sum(dim, keepdim=True)
    return weights if bool(((sums - 1).abs() < _ROUNDING).all()) else weights / sums


def _check_reaches_consensus(matrices: Sequence[Tensor]) -> None:
    """Check that repeating these mixing matrices leads to consensus: their graph is strongly connected, and
    their product shrinks all differences between workers.
    """
    import torch

    workers = len(matrices[0])
    linked = torch.stack([weights > 0 for weights in matrices]).any(0)
    senders, receivers = ([row.nonzero().flatten().tolist() for row in way] for way in (linked, linked.T))
    all_workers = set(range(workers))
    receiving = find_reachable_workers(receivers, 0)
    if receiving != all_workers:
        raise _not_connected_error(sorted(receiving), sorted(all_workers - receiving))
    sending = find_reachable_workers(senders, 0)
    if sending != all_workers:
        raise _not_connected_error(sorted(all_workers - sending), sorted(sending))
    if all(bool((weights.diagonal() > 0).all()) for weights in matrices):
        return  # a connected graph with positive own weights always mixes
    if spectral_radius(multiply_mixing_matrices(matrices) - 1 / workers) > 1 - 1e-9:
        raise TopologyError(
            "the rounds pass values around and never approach the mean",
            "differences shrink over a period (its second eigenvalue is below 1)",
            "give the workers a weight of their own: (I + M) / 2 will do",
        )


def _not_a_matrix_error(cause: str) -> TopologyError:
    """Return the error for mixing weights that are not a square numeric matrix."""
    return TopologyError(
        f"the weights form no matrix ({cause})",
        "expected one of [workers, workers], or several of one size, one for each round",
        "row i holds the weights with which worker i sums what it receives, its own weight included",
    )

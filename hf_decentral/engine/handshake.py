"""The handshake: workers compare what they are about to exchange, so that a difference is an error on each of
them and not a run that hangs. It takes place at the beginning, and whenever parameters came or went."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor

from hf_decentral.engine.bucket import Buckets, Name, check_parameters, dense
from hf_decentral.engine.consensus import average_, rows_of
from hf_decentral.engine.memories import Memories
from hf_decentral.errors import MismatchError, format_by_worker, refer_to_worker, workers_disagree
from hf_decentral.transport import Transport

T = TypeVar("T")
Rows = tuple[tuple[str, str], ...]


def describe_parameters(params: Sequence[Tensor], name: Name) -> Rows:
    """The parameters as settings, one for each, so that the message names the one that differs."""
    rows = [("the number of trainable parameters", str(len(params)))]
    for p in params:
        strides = list(p.stride()) if dense(p) else []
        rows.append((f"the shape of {name(p)}", f"{list(p.shape)} of {p.dtype} with strides {strides}"))
    return tuple(rows)


def make_equal(transport: Transport, tensors: Sequence[Tensor]) -> None:
    """Give every worker worker 0's values. Collective."""
    for tensor in tensors:
        rows = rows_of(tensor, transport)
        dense = rows.contiguous()
        transport.broadcast_(dense)
        if dense is not rows:
            rows.copy_(dense)


def agree(transport: Transport, settings: Rows, error: Exception | None = None) -> None:
    """Compare what the workers come with. Collective.

    Args:
        transport: how to reach the others.
        settings: name and value of everything that must be equal, in the order in which it is compared.
        error: what keeps this worker from beginning.

    Raises:
        MismatchError: the workers disagree, or another one has a problem.
        Exception: ``error``, where this worker has one itself.
    """
    problem = None if error is None else str(error) or type(error).__name__
    proposals: list[tuple[Rows, str | None]] = transport.gather(
        _of_one(transport.gather_shards((settings, problem)))
    )
    if error is not None:
        raise error
    problems = {k: text for k, (_, text) in enumerate(proposals) if text is not None}
    if problems:
        failed = MismatchError(
            f"another worker could not begin ({format_by_worker(problems)})",
            "all workers begin together",
            "mend what that worker says and start again",
        )
        refer_to_worker(min(problems), failed)
        raise failed
    disagreement = _compare([rows for rows, _ in proposals])
    if disagreement is not None:
        if transport.local[0]:
            refer_to_worker(0, disagreement)
        raise disagreement


def _of_one(processes: list[tuple[Rows, str | None]]) -> tuple[Rows, str | None]:
    """What a worker comes with whose model is spread over processes."""
    disagreement = _compare([rows for rows, _ in processes])
    problems = [text for _, text in processes if text is not None]
    own = str(disagreement).replace("worker", "process") if disagreement is not None else None
    return processes[0][0], problems[0] if problems else own


def build_on_all_ranks(transport: Transport, make: Callable[[], T], rows: Callable[[T], Rows]) -> T:
    """Make something on every worker, and see that it is the same on all. Collective.

    Args:
        transport: how to reach the others.
        make: makes it; whatever it raises, the others hear of it.
        rows: what must be equal about it.

    Raises:
        MismatchError: the workers disagree, or another one could not make it.
    """
    try:
        value = make()
    except Exception as error:  # whatever it is, the others must not wait for this worker
        agree(transport, (), error)
        raise
    agree(transport, rows(value))
    return value


class Wire(NamedTuple):
    """How buckets are made and agreed on.

    Attributes:
        transport: what carries the numbers.
        name: how to call a parameter in a message.
        bucket_mb: about how much of a worker goes into a bucket, in megabytes.
    """

    transport: Transport
    name: Name
    bucket_mb: float


def renewed(
    params: list[Tensor], old: Buckets | None, equal: Mapping[int, Tensor], memories: Memories, wire: Wire
) -> Buckets:
    """Buckets for these parameters. Collective: all workers must come here together.

    Newcomers get worker 0's values; those that leave get the mean, so that all workers keep one model.

    Args:
        params: what is exchanged from now on.
        old: the buckets until now.
        equal: the parameters, by ``id``, that the workers once agreed on and made equal.
        memories: of the averaging method; those of old buckets are cleared.
        wire: how to reach the others.

    Raises:
        ParameterError, MismatchError: a parameter that cannot be exchanged, or workers that disagree.
    """
    transport, stack = wire.transport, len(wire.transport.local) if len(wire.transport.local) > 1 else 0
    build_on_all_ranks(
        transport,
        lambda: check_parameters(params, stack, wire.name, transport.shard_group),
        lambda _: describe_parameters(params, wire.name),
    )
    now = {id(p) for p in params}
    for p in old.params if old is not None else ():
        if id(p) not in now:
            average_(p, transport)
    make_equal(transport, [p for p in params if id(p) not in equal])
    if (old is not None and not memories.forgetful) or memories.anew:
        for p in params:  # what the method remembers fits the old buckets: it begins anew, from one point
            average_(p, transport)
        memories.clear()
    with torch.inference_mode(False), torch.no_grad():
        buckets = Buckets(params, stack, wire.bucket_mb, len(transport.shard_group))
    # A method may refuse the shards of one process alone.
    build_on_all_ranks(transport, lambda: memories.fit(buckets), lambda _: ())
    return buckets


def _compare(settings: list[Rows]) -> MismatchError | None:
    first_difference: Any = next((rows for rows in zip(*settings, strict=False) if len(set(rows)) > 1), None)
    if first_difference is None:
        return None
    (subject, majority), _ = Counter(first_difference).most_common(1)[0]
    others = {
        k: value if what == subject else f"{what}: {value}"
        for k, (what, value) in enumerate(first_difference)
        if (what, value) != (subject, majority)
    }
    return workers_disagree(subject, majority, others)

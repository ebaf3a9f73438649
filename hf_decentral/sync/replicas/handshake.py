"""Compare the workers' settings, so that a difference raises an error on all of them instead of a hang.

This happens at the start of training, and whenever parameters are added or removed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Any, TypeVar

from torch import Tensor

from hf_decentral.errors import (
    MismatchError,
    get_output_id,
    join_worker_messages,
    shorten_duplicate_error,
    worker_mismatch_error,
)
from hf_decentral.sync.replicas.parameters import is_non_overlapping_and_dense, view_with_worker_axis
from hf_decentral.sync.transport import Transport
from hf_decentral.sync.transport.processes import gather_from_all_processes

T = TypeVar("T")
SettingRows = tuple[tuple[str, str], ...]


def describe_parameters(params: Sequence[Tensor], get_name: Callable[[Tensor], str]) -> SettingRows:
    """Return ``(label, value)`` pairs with the number of parameters and each one's shape, dtype and strides,
    for comparison between workers.
    """
    rows = [("the number of trainable parameters", str(len(params)))]
    for p in params:
        strides = list(p.stride()) if is_non_overlapping_and_dense(p) else []
        rows.append((f"the shape of {get_name(p)}", f"{list(p.shape)} of {p.dtype} with strides {strides}"))
    return tuple(rows)


def broadcast_from_first_worker(transport: Transport, tensors: Sequence[Tensor]) -> None:
    """Overwrite the given tensors on every worker with worker 0's values. Collective."""
    for tensor in tensors:
        rows = view_with_worker_axis(tensor, transport)
        dense = rows.contiguous()
        transport.broadcast_(dense)
        if dense is not rows:
            rows.copy_(dense)


def check_worker_settings_match(
    transport: Transport, settings: SettingRows, error: Exception | None = None
) -> None:
    """Check that all workers were set up with the same settings, and that none has failed. Collective.

    Args:
        settings: name and value of everything that must be equal, in the order in which it is compared.
        error: this worker's own failure, if any.

    Raises:
        MismatchError: the workers disagree, or another one has a problem.
        Exception: ``error``, if this worker has one.
    """
    # Equal digests, the usual case, spare sending the description of every parameter to every worker.
    digest = sha256(ascii(settings).encode()).hexdigest()[:16] if error is None else None
    if all(other and other == digest for other in gather_from_all_processes(transport, digest)):
        return
    problem = None if error is None else str(error) or type(error).__name__
    reports: list[tuple[SettingRows, str | None]] = transport.gather(
        _merge_shard_settings_and_errors(transport.gather_in_shard_group((settings, problem)))
    )
    same_node = [k for k, name in enumerate(transport.gather(get_output_id())) if name == get_output_id()]
    if error is not None:
        raise error
    problems = {k: text for k, (_, text) in enumerate(reports) if text is not None}
    if problems:
        failed = MismatchError(
            f"another worker could not begin ({join_worker_messages(problems)})",
            "all workers begin together",
            "fix that worker's error and start again",
        )
        failed.is_consequence = True
        reporter = min(problems.keys() & same_node or same_node)
        if reporter in problems or reporter != transport.local[0]:
            shorten_duplicate_error(reporter, failed)
        raise failed
    disagreement = _find_settings_mismatch([rows for rows, _ in reports])
    if disagreement is not None:
        if transport.local[0] != same_node[0]:
            shorten_duplicate_error(same_node[0], disagreement)
        raise disagreement


def _merge_shard_settings_and_errors(
    processes: list[tuple[SettingRows, str | None]],
) -> tuple[SettingRows, str | None]:
    """Merge the ``(settings, error text)`` reports of the processes of one sharded worker into a single
    report; differing settings count as an error.
    """
    disagreement = _find_settings_mismatch([rows for rows, _ in processes])
    problems = [text for _, text in processes if text is not None]
    own = str(disagreement).replace("worker", "process") if disagreement is not None else None
    return processes[0][0], problems[0] if problems else own


def build_and_check_ranks_agree(
    transport: Transport, build_fn: Callable[[], T], list_settings: Callable[[T], SettingRows]
) -> T:
    """Call ``build_fn`` on every rank, and return its result or raise on all of them. Collective.

    Args:
        build_fn: builds the value; any exception is reported to the other workers.
        list_settings: returns the names and values that must be equal on all workers.

    Raises:
        MismatchError: the workers disagree, or another one failed.
    """
    try:
        value = build_fn()
    except Exception as error:  # whatever it is, the others must not wait for this worker
        check_worker_settings_match(transport, (), error)
        raise
    check_worker_settings_match(transport, list_settings(value))
    return value


def _find_settings_mismatch(settings: list[SettingRows]) -> MismatchError | None:
    """Return the error for the first setting that differs between workers, or None."""
    first_difference: Any = next((rows for rows in zip(*settings, strict=False) if len(set(rows)) > 1), None)
    if first_difference is None:
        return None
    (subject, majority), _ = Counter(first_difference).most_common(1)[0]
    others = {
        k: value if what == subject else f"{what}: {value}"
        for k, (what, value) in enumerate(first_difference)
        if (what, value) != (subject, majority)
    }
    return worker_mismatch_error(subject, majority, others)


def check_same_on_all_workers(subject: str, values: Sequence[str]) -> None:
    """Raise a :class:`MismatchError` about ``subject`` unless ``values``, one from each worker, are all
    equal.
    """
    if (mismatch := _find_settings_mismatch([((subject, value),) for value in values])) is not None:
        raise mismatch

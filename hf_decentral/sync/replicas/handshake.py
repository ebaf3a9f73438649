"""Compare the workers' settings, so that a difference raises an error on all of them instead of a hang.

This happens at the start of training, and whenever parameters are added or removed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from hashlib import sha256

from torch import Tensor

from hf_decentral.errors import MismatchError, get_output_id, join_worker_messages, shorten_duplicate_error
from hf_decentral.sync.replicas.parameters import is_non_overlapping_and_dense, view_with_worker_axis
from hf_decentral.sync.transport import Transport
from hf_decentral.sync.transport.processes import gather_from_all_processes

SettingRows = tuple[tuple[str, str], ...]
"""The name and value of each setting that workers compare."""
# A process reports its settings, and the text of its error if it has one.
_Report = tuple[SettingRows, str | None]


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
        view = view_with_worker_axis(tensor, transport)
        contiguous = view.contiguous()
        transport.broadcast_(contiguous)
        if contiguous is not view:
            view.copy_(contiguous)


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
    # Usually all digests are equal, and then no worker has to send its description of every parameter.
    digest = sha256(ascii(settings).encode()).hexdigest()[:16] if error is None else None
    digests = gather_from_all_processes(transport, digest)
    if digest is not None and all(other == digest for other in digests):
        return

    error_text = None
    if error is not None:
        error_text = str(error) or type(error).__name__
    shard_reports = transport.gather_in_shard_group((settings, error_text))
    reports: list[_Report] = transport.gather(_merge_shard_settings_and_errors(shard_reports))
    # Of the workers that print to the same output, only one shows the full message.
    output_ids = transport.gather(get_output_id())
    same_output = [worker for worker, output_id in enumerate(output_ids) if output_id == get_output_id()]
    if error is not None:
        raise error

    error_texts = {worker: text for worker, (_, text) in enumerate(reports) if text is not None}
    if error_texts:
        raise _make_other_worker_failed_error(error_texts, same_output, transport.local[0])

    mismatch = _find_settings_mismatch([rows for rows, _ in reports])
    if mismatch is not None:
        if transport.local[0] != same_output[0]:
            shorten_duplicate_error(same_output[0], mismatch)
        raise mismatch


def _make_other_worker_failed_error(
    error_texts: dict[int, str], same_output: list[int], this_worker: int
) -> MismatchError:
    """Return the error of a healthy worker. It is short if another in ``same_output`` prints the cause."""
    error = MismatchError(
        f"another worker could not begin ({join_worker_messages(error_texts)})",
        "all workers begin together",
        "fix that worker's error and start again",
    )
    error.is_consequence = True
    failed_on_same_output = error_texts.keys() & same_output
    reporter = min(failed_on_same_output or same_output)
    if reporter in error_texts or reporter != this_worker:
        shorten_duplicate_error(reporter, error)
    return error


def _merge_shard_settings_and_errors(reports: list[_Report]) -> _Report:
    """Merge the ``(settings, error text)`` reports of the processes of one sharded worker into a single
    report; differing settings count as an error.
    """
    first_settings = reports[0][0]
    for _, error_text in reports:
        if error_text is not None:
            return first_settings, error_text
    mismatch = _find_settings_mismatch([rows for rows, _ in reports])
    if mismatch is not None:
        return first_settings, str(mismatch).replace("worker", "process")
    return first_settings, None


def build_and_check_ranks_agree[T](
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
    except Exception as error:
        # Whatever the error is, the other workers must learn of it, or they would wait for this one.
        check_worker_settings_match(transport, (), error)
        raise
    check_worker_settings_match(transport, list_settings(value))
    return value


def _find_settings_mismatch(settings: list[SettingRows]) -> MismatchError | None:
    """Return the error for the first setting that differs between workers, or None."""
    for row_of_each_worker in zip(*settings, strict=False):
        if len(set(row_of_each_worker)) == 1:
            continue
        (subject, majority_value), _ = Counter(row_of_each_worker).most_common(1)[0]
        differing = []
        for worker, (name, value) in enumerate(row_of_each_worker):
            if name != subject:
                differing.append(f"worker {worker} has {name}: {value}")
            elif value != majority_value:
                differing.append(f"worker {worker} has {value}")
        return MismatchError(
            f"the workers disagree on {subject}: {'; '.join(differing)}",
            f"expected {majority_value}, as on the other workers",
            "start every worker with the same code, the same data, the same model configuration and the same "
            "settings",
        )
    return None


def check_same_on_all_workers(subject: str, values: Sequence[str]) -> None:
    """Raise a :class:`MismatchError` about ``subject`` unless ``values``, one from each worker, are all
    equal.
    """
    mismatch = _find_settings_mismatch([((subject, value),) for value in values])
    if mismatch is not None:
        raise mismatch

"""Asynchronous pairwise averaging (AD-PSGD, arXiv 1710.06952) among real processes, over gloo.

As in the paper, odd workers are active and even ones passive. In each step, an active worker sends its
parameters to a random passive neighbour, overlapped with compute. A thread of that neighbour replaces its own
parameters with the mean and sends the mean back. Passive workers never wait, and active ones wait only for
that thread, so there is no deadlock.

Averaging writes to a flat buffer, while gradients are computed on the model's own copy of the parameters. The
optimizer then applies these stale gradients to the buffer's current values.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from itertools import count
from types import TracebackType

import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral.errors import ParameterError, SettingsError, out_of_range_error
from hf_decentral.job.planner.cluster import RandomStreamId, draw_uniform
from hf_decentral.sync.replicas.handshake import check_same_on_all_workers
from hf_decentral.sync.transport import messages
from hf_decentral.sync.transport.background import BackgroundThread
from hf_decentral.sync.transport.lost import WorkerStatusStore, summarize_distributed_error
from hf_decentral.tools.simulator.members import Neighbours, find_partners

_HEADER, _PAYLOAD, _REPLY = 0, 1, 2  # tags
_GOODBYE, _MEET = 0, 1  # header values
# A worker may be arbitrarily slow between requests. A broken connection still ends the wait at once.
_FOREVER = timedelta(days=365)
_PROGRESS = "progress"  # store key that shows a worker is alive while it averages with others
_number = count()


class Meetings:
    """Averages parameters asynchronously between pairs of workers. All workers must construct it.

    ::

        with Meetings(model.parameters(), neighbours(topology)) as meetings:
            for batch in loader:
                loss_of(model, batch).backward()
                with meetings.local_step():
                    optimizer.step()
                optimizer.zero_grad()

    Workers may take different numbers of steps. Afterwards each has its own parameters; their mean is the
    result of the run.

    Args:
        params: the parameters to average: one floating point dtype, the same shapes on every worker.
        neighbours: each worker's possible partners
            (:func:`~hf_decentral.tools.simulator.members.find_neighbours`).
        seed: seeds the choice of partners.
        deadline_seconds: the timeout for a worker that does not respond.

    Attributes:
        steps: the number of optimizer steps that this worker has taken.
        averages: the number of averages it took part in.
        sent_bytes: the bytes it has sent.
        waited_seconds: the time it has waited for other workers.

    Raises:
        SettingsError: ``neighbours`` does not have one entry per worker.
        ParameterError: parameters of several dtypes, or of integers.
        TopologyError: the links between odd and even ranks, the only ones used, do not connect all workers.
        MismatchError: the workers have different parameters.
    """

    def __init__(
        self, params: Iterable[Tensor], neighbours: Neighbours, seed: int = 0, deadline_seconds: float = 600.0
    ) -> None:
        self.worker = dist.get_rank()
        workers = dist.get_world_size()
        if len(neighbours) != workers:
            advice = "take the neighbours in a topology for the workers of this run"
            raise out_of_range_error("neighbours", len(neighbours), f"those of {workers} workers", advice)
        pairs = find_partners(neighbours, split=True)
        self._partners = pairs[self.worker]
        self._seed = seed
        self._deadline = timedelta(seconds=deadline_seconds)
        self._params = [p.detach() for p in params]
        self._x, self._views = _make_flat_buffer(self._params)
        self._inbox = torch.empty_like(self._x)
        self.steps = self.averages = 0
        self.sent_bytes = self.waited_seconds = 0.0
        self._group = dist.new_group(backend="gloo", timeout=self._deadline)
        self._check_same_size_and_dtype()
        self._notes = WorkerStatusStore(self.worker, f"meetings/{next(_number)}")
        self._error: Exception | None = None
        self._ended = False
        self._writing = threading.Lock()  # guards the buffer
        self._serving = threading.Lock()  # guards a passive worker's inbox
        self._background = BackgroundThread()
        self._meeting: Callable[[], None] | None = None
        self._servers: dict[int, threading.Thread] = {}
        self._copy_parameters_from_model()
        for active in [i for i, near in enumerate(pairs) if self.worker in near]:
            thread = threading.Thread(
                target=self._run_request_server_thread,
                args=(active,),
                name=f"hf_decentral meets {active}",
                daemon=True,
            )
            self._servers[active] = thread
            thread.start()
        self._start_pairwise_averaging()

    def __enter__(self) -> Meetings:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.close()

    @property
    def passive(self) -> bool:
        """Whether this worker only answers requests to average, and never starts one."""
        return not self._partners

    @contextmanager
    def local_step(self) -> Iterator[None]:
        """Return a context for one optimizer step: on entry it copies the latest averaged parameters into the
        model, and on exit it starts the next pairwise average.

        If the block raises, its changes to the parameters are not shared with other workers.

        Raises:
            PeerLost: a partner sent nothing within the deadline, or its connection broke.
            SettingsError: it is called after :meth:`close`.
        """
        if self._ended:
            raise SettingsError(
                "local_step() was called after close()",
                "expected open meetings",
                "close them after the last step",
            )
        self._wait_for_pairwise_averaging()
        with self._writing:
            self._copy_parameters_to_model()
            yield
            self._copy_parameters_from_model()
        self.steps += 1
        self._start_pairwise_averaging()

    def close(self) -> None:
        """Stop averaging with other workers.

        Some workers only answer their neighbours' requests to average. On these, the call keeps answering
        until all those neighbours have closed too.

        Raises:
            PeerLost: a neighbour did not respond within the deadline, or its connection broke.
        """
        if self._ended:
            return
        self._ended = True
        self._wait_for_pairwise_averaging()
        for partner in self._partners:
            self._run_and_store_error(
                partner, partial(self._send, _make_message_header(_GOODBYE), partner, _HEADER)
            )
        self._raise_stored_error()
        self._wait_for_neighbours_to_close()
        with self._writing:
            self._copy_parameters_to_model()

    def _start_pairwise_averaging(self) -> None:
        """Start averaging parameters, in the background, with a random neighbour that accepts requests."""
        if self._partners:
            u = draw_uniform(self._seed, self.steps, self.worker, RandomStreamId.PARTNER)
            partner = self._partners[int(u * len(self._partners))]
            self._meeting = self._background.submit(
                lambda: self._run_and_store_error(partner, lambda: self._request_average(partner))
            )

    def _wait_for_pairwise_averaging(self) -> None:
        """Wait for the pending average, and raise any error from the background threads."""
        if self._meeting is not None:
            began = time.perf_counter()
            self._meeting()
            self._meeting = None
            self.waited_seconds += time.perf_counter() - began
        self._raise_stored_error()

    def _request_average(self, partner: int) -> None:
        # No lock is needed: nothing else writes to an active worker's buffer until this returns.
        reply = dist.irecv(self._inbox, partner, group=self._group, tag=_REPLY)
        self._send(_make_message_header(_MEET), partner, _HEADER)
        self._send(self._x, partner, _PAYLOAD)
        _wait_for_work(reply, self._deadline)
        self._x.copy_(self._inbox)
        self.averages += 1
        self._notes._write_status(_PROGRESS, str(self.averages))

    def _run_request_server_thread(self, requester: int) -> None:
        """Answer the averaging requests of worker ``requester`` until it closes; runs in a background
        thread.
        """
        self._run_and_store_error(requester, lambda: self._answer_averaging_requests(requester))

    def _answer_averaging_requests(self, requester: int) -> None:
        header = _make_message_header(_MEET)
        while True:
            _wait_for_work(dist.irecv(header, requester, group=self._group, tag=_HEADER), _FOREVER)
            if int(header) == _GOODBYE:
                return
            with self._serving:
                payload = dist.irecv(self._inbox, requester, group=self._group, tag=_PAYLOAD)
                _wait_for_work(payload, self._deadline)
                with self._writing:
                    self._inbox.add_(self._x).mul_(0.5)
                    self._x.copy_(self._inbox)
                self._send(self._inbox, requester, _REPLY)
                self.averages += 1

    def _send(self, tensor: Tensor, to: int, tag: int) -> None:
        _wait_for_work(dist.isend(tensor, to, group=self._group, tag=tag), self._deadline)
        if tag != _HEADER:
            self.sent_bytes += tensor.numel() * tensor.element_size()

    def _run_and_store_error(self, peer: int, communicate: Callable[[], None]) -> None:
        """Run ``communicate`` and store its error for the training thread; network errors become PeerLost."""
        began = time.perf_counter()
        try:
            communicate()
        except RuntimeError as error:
            waited = time.perf_counter() - began
            self._error = self._make_peer_lost_error([peer], waited, summarize_distributed_error(error))
        except Exception as error:
            self._error = error

    def _make_peer_lost_error(self, lost: list[int], waited: float, cause: str) -> Exception:
        return self._notes.make_peer_lost_error(lost, self.averages, f"{cause}, after {waited:.0f} s")

    def _raise_stored_error(self) -> None:
        if self._error is not None:
            raise self._error

    def _wait_for_neighbours_to_close(self) -> None:
        """Wait until all neighbours that send averaging requests have closed.

        Time out only if none of them makes progress.
        """
        seen: list[int] = []
        began = since = time.perf_counter()
        while missing := [active for active, thread in self._servers.items() if thread.is_alive()]:
            self._servers[missing[0]].join(min(1.0, self._deadline.total_seconds() / 4))
            self._raise_stored_error()
            progress = [
                self.averages,
                len(missing),
                *(int(self._notes._read_status(_PROGRESS, w) or 0) for w in missing),
            ]
            if progress != seen:
                seen = progress
                since = time.perf_counter()
            elif time.perf_counter() - since > self._deadline.total_seconds():
                raise self._make_peer_lost_error(
                    missing, time.perf_counter() - since, "no sign, and no goodbye"
                )
        self._raise_stored_error()
        self.waited_seconds += time.perf_counter() - began

    def _check_same_size_and_dtype(self) -> None:
        """Check that all workers' parameters have the same number of elements and the same dtype.

        Collective.
        """
        mine = f"{self._x.numel()} numbers of {str(self._x.dtype).removeprefix('torch.')}"
        check_same_on_all_workers("the parameters", messages.gather(mine, self._group))

    @torch.no_grad()
    def _copy_parameters_to_model(self) -> None:
        for p, view in zip(self._params, self._views, strict=True):
            p.copy_(view)

    @torch.no_grad()
    def _copy_parameters_from_model(self) -> None:
        for p, view in zip(self._params, self._views, strict=True):
            view.copy_(p)


def _make_message_header(message_type: int) -> Tensor:
    return torch.tensor([message_type])


def _wait_for_work(work: dist.Work | None, timeout: timedelta) -> None:
    if work is not None:  # None on ranks outside the group
        work.wait(timeout)


def _make_flat_buffer(params: list[Tensor]) -> tuple[Tensor, list[Tensor]]:
    """Return a flat CPU buffer ``[P]``, which gloo can send, and a view of it for each parameter."""
    kinds = {p.dtype for p in params}
    if len(kinds) != 1 or not params[0].is_floating_point():
        raise ParameterError(
            f"parameters of dtypes {sorted(map(str, kinds))} were given",
            "expected one floating point dtype",
            "give the trained parameters, all in float32 for example",
        )
    x = torch.empty(sum(p.numel() for p in params), dtype=params[0].dtype)
    parts = torch.split(x, [p.numel() for p in params])
    return x, [part.view(p.shape) for part, p in zip(parts, params, strict=True)]

"""Average gradients over the live hosts during backward, and repeat the exchange after a failure."""

from __future__ import annotations

import gc
import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from statistics import fmean
from typing import Any

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.errors import ParameterError
from hf_decentral.features.elastic.gradient_mean import (
    GradientAverager,
    ScalarsSentWithGradients,
    get_or_create_grad,
)
from hf_decentral.features.elastic.group import GroupBrokenError, MessageTag
from hf_decentral.features.elastic.handler import ElasticHandler
from hf_decentral.features.elastic.names import describe_host, describe_hosts
from hf_decentral.features.elastic.state import PersistentBuffers
from hf_decentral.sync.allreduce.mean import decode_choice, encode_choice
from hf_decentral.sync.handlers.base import CheckpointSupport
from hf_decentral.sync.replicas import replicas
from hf_decentral.sync.replicas.ddp import average_bucket, comm_hook
from hf_decentral.sync.replicas.listeners import call_after_gradients_are_averaged
from hf_decentral.utils.launched import get_elastic_flag
from hf_decentral.utils.log import print_notice_once


class _GradientHooks:
    """Autograd and DDP hooks that hand each gradient to the average between hosts during backward."""

    def __init__(self) -> None:
        self.mean: GradientAverager | None = None
        self.names: dict[int, str] = {}

    def submit_accumulated_grad(self, p: Tensor) -> None:
        if self.mean is not None:
            self.mean.submit_gradient(self.names[id(p)], p.grad)

    def reduce(self, bucket: Any) -> torch.futures.Future[Tensor]:
        future = average_bucket(None, bucket)
        if self.mean is not None:
            for p, gradient in zip(bucket.parameters(), bucket.gradients(), strict=True):
                if id(p) in self.names and p.is_contiguous():  # the bucket's views ignore other layouts
                    self.mean.submit_gradient(self.names[id(p)], gradient, future.wait)
        return future


class ElasticAllReduce(ElasticHandler):
    """All-Reduce of gradients over the live hosts, which therefore hold the same weights.

    Attributes:
        loss_offset: the amount to add to this process's summed losses to get the mean over all processes. It
            accumulates until the caller resets it.
    """

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.checkpoints = _HostCheckpointSupport(self)
        self.loss_offset = 0.0
        self._gradient_hooks = _GradientHooks()
        self._mean: GradientAverager | None = None
        self._reduced = self._in_backward = self._queued = False
        self._overlaps = True
        self._wants_check = False
        self._buffers = PersistentBuffers([])
        self._step = 0
        self._losses = list[Tensor]()
        self._hosts_in_mean = 0

    def prepare_ddp(self, model: DistributedDataParallel) -> None:
        """Register a DDP hook that sends each gradient bucket to the other hosts once this host has averaged
        it.
        """
        if self.config.workers > 1:  # launchers also wrap a single process, where autograd's hooks send
            model.register_comm_hook(self._gradient_hooks, comm_hook)

    def _register_hooks(self) -> None:
        self._gradient_hooks.names = {id(p): name for name, p in self._params.items()}
        self._buffers = PersistentBuffers(self.models)
        params: list[Any] = list(self._params.values())
        self._hooks += [
            p.register_post_accumulate_grad_hook(self._average_again_after_extra_backward) for p in params
        ]
        if self.config.workers == 1:
            self._hooks += [
                p.register_post_accumulate_grad_hook(self._gradient_hooks.submit_accumulated_grad)
                for p in params
            ]

    def begin_step(self, step: int) -> None:
        """Admit hosts that wait to join, and reset the record of losses and gradients for a new step."""
        super().begin_step(step)
        if not self.state.has_trainer:  # a Trainer applies the look-ahead after its callbacks
            for model in self.models:
                self.look_ahead.apply_offsets(model)
        self._reduced = self._queued = False
        self._step = step
        self._losses = []
        self._wants_check |= replicas.is_replica_check_due(step)

    def average_token_count(self, count: float) -> float:
        """Return the mean of ``count``, this step's number of tokens, over the live hosts. Collective."""
        return fmean(row[0] for row in self.gather_between_hosts([[count]]))

    def gather_between_hosts(self, local_vectors: list[list[float]]) -> list[list[float]]:
        """Return the equally long vectors of all live hosts, in the order of their slots. Collective.

        If a host fails meanwhile, the remaining hosts retry together, so that their later collectives still
        match.
        """

        def attempt() -> list[list[float]]:
            own = torch.tensor(local_vectors, dtype=torch.float64, device="cpu")
            return list(
                self._membership.wait_for_jobs([self._membership.group.start_all_gather(own)])[0]
                .flatten(0, 1)
                .tolist()
            )

        return self._run_on_first_process(lambda: self._membership.run_collective_with_retry(attempt))

    def before_backward(self, loss: Tensor, scaler: GradScaler | None) -> None:
        """Record the loss, so that it is averaged over the hosts together with the gradients."""
        self._losses.append(loss.detach().float().mean())

    @contextmanager
    def backward_context(self, sync_gradients: bool) -> Iterator[None]:
        """Wrap a backward pass and, if ``sync_gradients``, average the gradients over the hosts before it
        returns.

        Gradient clipping and the loss scaler then see the mean.
        """
        sync_gradients = sync_gradients and all(
            getattr(model, "require_backward_grad_sync", True) for model in self.models
        )
        with super().backward_context(sync_gradients):
            overlaps = sync_gradients and self._overlaps and self._local_group.leads
            mean = self._get_gradient_averager() if overlaps else None
            # Choosing the first format communicates, which only an attempt can do again after a fault.
            self._gradient_hooks.mean = None if mean is None or mean.host_mean.needs_first_format else mean
            del mean  # a recovery frees its buffers
            self._in_backward = True
            try:
                yield
            finally:
                self._gradient_hooks.mean = None
                self._in_backward = False
            if sync_gradients:
                self._average_and_broadcast_gradients()
            self._reduced = sync_gradients

    def _average_and_broadcast_gradients(self) -> None:
        own = float(sum(self._losses))
        self._losses = []
        self._queued = False
        host_loss = sum(self.gather(own)) / self.config.workers
        names, loss, checks, self._hosts_in_mean, learning_rates = self._run_on_first_process(
            partial(self._average_gradients_with_retry, host_loss)
        )
        self._local_group.broadcast_([get_or_create_grad(self._params[name]) for name in names])
        self.loss_offset += loss - own
        if not math.isclose(min(learning_rates), max(learning_rates), rel_tol=1e-5):
            self._adopt_learning_rate(learning_rates[0])
        if checks:
            self._wants_check = False
            with self.look_ahead.use_real_weights():
                self._repair_replicas()

    def _average_gradients_with_retry(self, loss: float) -> tuple[list[str], float, bool, int, list[float]]:
        mean, buffers = self._membership.run_collective_with_retry(partial(self._try_average_gradients, loss))
        _copy_values_into(self._buffers.list_tensors(), buffers)
        mean_loss = sum(note.loss for note in mean.notes) / len(mean.notes)
        wants_check = any(note.wants_check for note in mean.notes)
        learning_rates = [note.learning_rate for note in mean.notes]
        return mean.write_mean_gradients(), mean_loss, wants_check, len(mean.notes), learning_rates

    def discard_gradients_if_worker_lost(self, expected_workers: int) -> bool:
        """Return whether the last gradient mean lacks one of ``expected_workers`` workers; it must then be
        redone.
        """
        if self._hosts_in_mean * self.config.workers == expected_workers:
            return False
        self.loss_offset = 0.0
        self._reduced = False
        return True

    def _average_again_after_extra_backward(self, _: Tensor) -> None:
        """Average the gradients again if the script calls a plain ``loss.backward()`` after they were
        averaged, as in adversarial training.
        """
        if self._in_backward or self._queued or not self._reduced:
            return
        self._queued = True
        call_after_gradients_are_averaged(self._average_and_broadcast_gradients)

    def _get_gradient_averager(self) -> GradientAverager:
        group = self._membership.group
        if self._mean is None or self._mean.group is not group:
            if self._mean is not None:  # free its buffers first, which a failed exchange's errors refer to
                self._mean = None
                gc.collect()
            whole = group.size == self.elastic.slots  # compiling for another size would prolong a recovery
            membership = self._membership
            averaging = self.config.averaging
            with membership.extend_stall_deadline():
                self._mean = GradientAverager(
                    group,
                    self._params,
                    averaging,
                    whole,
                    membership.wait_for_jobs,
                    membership.extend_stall_deadline,
                )
                self._mean.host_mean.get_conditions = self.state.get_run_conditions
                chosen = "".join(self.state.chosen_formats)
                self._mean.host_mean.load_state_dict(encode_choice(averaging, chosen))
        return self._mean

    def _try_average_gradients(self, loss: float) -> tuple[GradientAverager, list[Tensor] | None]:
        mean = self._get_gradient_averager()
        if mean.stale:  # nested backward passes, as in a cached contrastive loss
            self._overlaps = False
            raise GroupBrokenError("a gradient changed after it was sent; all are now sent after backward")
        mean.host_mean.choose_first_format(next(iter(mean.means.values())))
        rate = self._get_largest_learning_rate()
        mean.submit_remaining_gradients(ScalarsSentWithGradients(rate, loss, self._wants_check))
        buffers = self._buffers.list_tensors()
        sending = mean.group.broadcast(buffers, MessageTag.BUFFERS) if buffers else lambda timeout: None
        mean.wait()
        (first_hosts_buffers,) = self._membership.wait_for_jobs([sending])
        # Inside the attempt, since a format that measures the link communicates.
        mean.host_mean.finish_step()
        observer = mean.host_mean.observer
        self.state.choice = (observer and observer.choice) or self.state.choice
        # A new group keeps the recorded format, so it must not be one that is only being tried.
        if mean.host_mean.chosen and not mean.host_mean.is_trying:
            self.state.chosen_formats = [mean.host_mean.chosen]
        return mean, first_hosts_buffers

    def _get_largest_learning_rate(self) -> float:
        return max(float(group.get("lr") or 0) for held in self.optimizers for group in held.param_groups)

    def _adopt_learning_rate(self, first_hosts_rate: float) -> None:
        """Scale this host's learning rates to the first host's, or their weights would drift apart.

        They differ if a schedule follows each host's own metric, as ``ReduceLROnPlateau`` may.
        """
        if self._local_group.leads:
            print_notice_once("The hosts' learning rates differ, so all take those of the first host.")
        largest = self._get_largest_learning_rate()
        for optimizer in self.optimizers:
            for group in optimizer.param_groups:
                ratio = float(group["lr"]) / largest if largest else 1.0
                if isinstance(group["lr"], Tensor):
                    group["lr"].fill_(ratio * first_hosts_rate)
                else:
                    group["lr"] = ratio * first_hosts_rate

    def _prepare_optimizer_step(self) -> None:
        if not self._reduced:
            raise ParameterError(
                "the optimizer stepped with gradients that were not averaged between the hosts",
                f"with {get_elastic_flag()} they are averaged in accelerator.backward()",
                "call accelerator.backward(loss) instead of loss.backward(), the last time outside no_sync()",
            )

    def request_replica_check(self) -> None:
        """Make all hosts compare their weights in the next step."""
        self._wants_check = True

    def _repair_replicas(self) -> None:
        """Overwrite weights that differ between processes or hosts with those of the first live host.
        Collective.
        """
        own = replicas.compute_param_fingerprints(self._params.values())
        inside = replicas.find_replica_drift(self._params, self.gather(own))
        if inside and self._local_group.leads:
            replicas.warn_replicas_resynchronized(
                inside, self._step, f"processes {inside.replicas}", "this host's first"
            )
        between = self._run_on_first_process(partial(self._resync_weights_between_hosts, own))
        names = {*between, *(inside.names if inside else ())}
        if self.look_ahead.zero_offsets([self._params[name] for name in names]):
            self._wants_check |= len(names) > len(between)  # the other hosts have kept those offsets
        self._local_group.broadcast_([p.data for name, p in self._params.items() if name in names])

    def _resync_weights_between_hosts(self, weight_checksums: Tensor) -> list[str]:
        membership = self._membership

        def attempt() -> tuple[list[int], replicas.ReplicaDrift | None, list[Tensor] | None]:
            group = membership.group
            slots = membership.slots
            drift = replicas.find_replica_drift(
                self._params, *membership.wait_for_jobs([group.start_all_gather(weight_checksums)])
            )
            if drift is None:
                return slots, None, None
            sending = group.broadcast([self._params[name] for name in drift.names], MessageTag.BUFFERS)
            return slots, drift, membership.wait_for_jobs([sending])[0]

        slots, drift, values = membership.run_collective_with_retry(attempt)
        if drift is None:
            return []
        _copy_values_into([self._params[name] for name in drift.names], values)
        differing = [slots[rank] for rank in drift.replicas]
        replicas.warn_replicas_resynchronized(
            drift, self._step, describe_hosts(differing), describe_host(slots[0])
        )
        return drift.names

    def load_state_dict(self, state: Iterable[dict[str, Tensor]]) -> None:
        """Restore a chosen format, but no residuals. A host that has joined keeps its group's format."""
        if not self.joined:
            self.state.chosen_formats = [decode_choice(self.config.averaging, next(iter(state), {}))]

    def leave(self) -> None:
        """Leave the run, and free the copy of the gradients."""
        super().leave()
        self._mean = None
        self._buffers = PersistentBuffers([])


class _HostCheckpointSupport(CheckpointSupport):
    def find_drifted_processes(self) -> list[int]:
        """Return the ranks on this host whose weights have drifted from the others'. Collective.

        The check stays inside this host, because each host saves checkpoints on its own. A comparison between
        all hosts is scheduled for the next step.
        """
        self.handler.request_replica_check()
        return super().find_drifted_processes()


def _copy_values_into(tensors: Sequence[Tensor], values: Sequence[Tensor] | None) -> None:
    if values is not None:
        for tensor, value in zip(tensors, values, strict=True):
            tensor.data.copy_(value)  # a graph that was kept for another backward pass may have saved it

"""Decide when a model's gradients are averaged: before they are clipped, read or applied.

Averaging is collective, so it needs a place that all workers reach. A backward pass is one in these cases:

1. It follows a forward pass through the wrapper outside ``no_sync()``, as under DDP.
2. It is the ``accelerator.backward()`` that ends a step, with the model in training mode. The first time that
   this is a step's only pass, a check through the store (the *roll call*) shows whether all workers run it.
3. It trains the model of a loop that uses neither of the two, and has been seen to bypass the wrapper.

Any other pass may be one worker's alone, as for a saliency map. Its gradients are averaged only if the script
then clips or applies them. So are those of a script that assigns them, as from ``torch.autograd.grad``. What
is computed or applied inside ``no_sync()`` stays local, as under DDP.

A pass that trains only other weights, such as a probe's or a GAN's critic's, postpones the exchange to the
model's own pass. If none follows, the exchange takes place when the gradients are used.

Only the first case is certain. If another is presumed wrongly, the step numbers in the messages differ.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from enum import Enum, auto
from typing import Any
from weakref import WeakSet

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from hf_decentral.sync.allreduce.reducer.arrivals import Arrivals
from hf_decentral.sync.allreduce.reducer.averager import BucketAverager, make_update_in_backward_error
from hf_decentral.sync.allreduce.reducer.interface import Run
from hf_decentral.sync.allreduce.reducer.roll_call import RollCall
from hf_decentral.sync.replicas.listeners import (
    add_backward_listener,
    add_step_listener,
    add_unscale_listener,
    find_leaves_in_graph,
    run_callbacks_at_end,
)
from hf_decentral.sync.replicas.parameters import get_params
from hf_decentral.sync.replicas.steps import is_dummy_step, is_nested_step
from hf_decentral.utils.log import warn_once


class PassKind(Enum):
    """What is known about whether all workers run a backward pass."""

    CERTAIN = auto()
    PRESUMED = auto()
    UNKNOWN = auto()  # until the roll call
    LOCAL = auto()


class Target(Enum):
    """The tensors that get the gradients of a backward pass."""

    NOTHING = auto()  # the loss is a placeholder, such as torch.zeros(1, requires_grad=True)
    SAME_OPTIMIZER = auto()  # weights that step with the model, such as a temperature
    PREPARED = auto()  # other parameters of a prepared model or optimizer
    UNPREPARED = auto()  # other tensors, which one worker may train alone


class GradientSynchronizer:
    """Keeps the gradients of one DDP model equal on all workers.

    Attributes:
        module: the model inside the wrapper.
        averager: exchanges the gradients.
        runs: the runs that train these parameters: the one that made the wrapper, and any that it replaced.
        later_sharers: the synchronizers of later wrappers that have some of these parameters too.
        is_retired: whether something else synchronizes the parameters now.
        is_enabled: False inside ``no_sync()``.
        has_local_gradients: whether any gradients must still be averaged before their use.
        bypasses_wrapper: whether the script has taken a layer or method from the wrapper, or has used
            gradients that did not come through it.
    """

    def __init__(self, model: DistributedDataParallel, run: Run) -> None:
        self.module = model.module
        self._run = run
        self.averager = BucketAverager(model, run)
        self._roll_call = RollCall(model.process_group, run.timeout)
        self.runs = WeakSet([run])
        self.later_sharers: WeakSet[GradientSynchronizer] = WeakSet()
        self.is_retired = False
        self.is_enabled = True
        # What the script has done so far:
        self._is_wrapper_used = self.bypasses_wrapper = self._uses_accelerator = False
        self._may_assign_gradients = True  # until a backward pass writes them
        self._pass_past_wrapper = PassKind.UNKNOWN  # of an accelerator.backward() that is a step's only pass
        # In this step:
        self.has_local_gradients = self._is_new_step = True
        self._follows_forward = self._follows_local_forward = self._has_accumulated = False
        self._has_forward_in_step = self._is_pass_announced = False
        self._postponed_by: Target | None = None
        self._trains_after_other_model = False  # within one micro-batch, as a GAN's generator does
        # In this micro-batch:
        self._has_other_model_trained = False
        # In this pass:
        self._is_in_backward = self._is_only_model = False
        self._ends_step: bool | None = None  # outside accelerator.backward()
        if model.process_group.size() > 1:
            add_backward_listener(self)
            add_step_listener(self)
            add_unscale_listener(self)

    def retire(self) -> None:
        """Stop averaging and free the buckets until the script uses this wrapper or its Accelerator again."""
        self.is_retired = True
        self._postponed_by = None
        self.forget_forward()
        self.averager.release_memory()

    # ---- passes ----

    def set_enabled(self, is_enabled: bool) -> None:
        """Note that the script enters or leaves ``no_sync()``, as it does around each micro-batch."""
        self.is_enabled = is_enabled
        self._has_other_model_trained = False

    def record_forward(self) -> None:
        """Record a forward pass with gradients through the DDP wrapper.

        Outside ``no_sync()``, it means that all workers will run the next backward pass.
        """
        self.is_retired = False
        self._is_wrapper_used = True
        self._follows_forward |= self.is_enabled
        self._has_forward_in_step |= self.is_enabled
        self._follows_local_forward = not self.is_enabled

    def expect_all_workers(self) -> None:
        """Note that all workers will run the next backward pass, as if it followed a forward pass."""
        self._follows_forward = self._is_pass_announced = True

    def forget_forward(self) -> None:
        """Forget the forward passes that no backward pass has followed."""
        self._follows_forward = self._follows_local_forward = self._is_pass_announced = False

    @contextmanager
    def declare_backward(self, ends_step: bool, is_only_model: bool) -> Iterator[None]:
        """Return a context that marks a backward pass as a call of ``accelerator.backward()``.

        Args:
            is_only_model: whether the loss must be this model's, even if it reaches no parameter here.
        """
        self._ends_step = ends_step
        self._is_only_model = is_only_model
        self._uses_accelerator = True
        try:
            yield
        finally:
            self._ends_step = None
            self._is_only_model = False

    @contextmanager
    def watch_backward(self, losses: Sequence[Tensor]) -> Iterator[None]:
        """Return a context for a backward pass, which averages its gradients or marks them as local."""
        if self.is_retired:
            yield
            return
        self._is_new_step = False
        self.averager.free_first_buckets()
        snapshot = _GradientSnapshot(self.averager.parameters.list_trainable())
        if (self.is_enabled or self._follows_forward) and self._run.averages_gradients(self.module):
            with self._watch_pass_outside_no_sync(losses, snapshot):
                yield
        else:
            yield
            self.forget_forward()
            self._record_micro_batch(snapshot)
            self._record_order_of_models(losses, snapshot)
            self.has_local_gradients = self._may_assign_gradients = False

    @contextmanager
    def _watch_pass_outside_no_sync(
        self, losses: Sequence[Tensor], snapshot: _GradientSnapshot
    ) -> Iterator[None]:
        kind = self._classify_pass()
        self._is_in_backward = kind is not PassKind.LOCAL
        watch = self.averager.watch(losses, overlaps=kind is not PassKind.UNKNOWN)
        try:
            with nullcontext() if kind is PassKind.LOCAL else watch as arrivals:
                yield
        finally:
            self._is_in_backward = self._follows_local_forward = False
        self._record_micro_batch(snapshot)
        is_due = arrivals and (arrivals.has_begun or snapshot.has_changed() or self._join_or_postpone(losses))
        if arrivals and is_due and (kind is not PassKind.UNKNOWN or self._call_roll()):
            self._may_assign_gradients = False
            self._finish_pass(arrivals, is_presumed=kind is not PassKind.CERTAIN)
        else:
            self.has_local_gradients |= snapshot.has_changed(ignored=self._find_settled_shared_parameters())

    def _classify_pass(self) -> PassKind:
        if self._follows_forward:
            return PassKind.CERTAIN
        if self._follows_local_forward or not self.module.training:
            return PassKind.LOCAL
        if self._ends_step:
            return PassKind.PRESUMED if self._has_accumulated else self._pass_past_wrapper
        is_bypassing_loop = self.bypasses_wrapper and not (self._is_wrapper_used or self._uses_accelerator)
        return PassKind.PRESUMED if is_bypassing_loop else PassKind.LOCAL

    def _call_roll(self) -> bool:
        """Return whether all workers have run this ``accelerator.backward()`` on the unwrapped model.

        The result is kept, and decides whether later passes of that kind are averaged.
        """
        with self._run.translate_errors():
            are_all_present = self._roll_call.are_all_present()
        self._pass_past_wrapper = PassKind.PRESUMED if are_all_present else PassKind.LOCAL
        if not are_all_present:
            warn_once(
                "Not all workers joined an accelerator.backward() on the unwrapped model, so its gradients "
                "stay local until they are clipped or applied. If such a pass is one worker's alone, "
                "accelerator.no_sync(model) around it saves the wait."
            )
        return are_all_present

    def _record_micro_batch(self, snapshot: _GradientSnapshot) -> None:
        if self._ends_step is False and not self._has_accumulated:
            self._has_accumulated = self._is_only_model or snapshot.has_changed()

    def _record_order_of_models(self, losses: Sequence[Tensor], snapshot: _GradientSnapshot) -> None:
        if self._ends_step is not False or self._is_only_model or self._trains_after_other_model:
            return
        if snapshot.has_changed():
            self._trains_after_other_model = self._has_other_model_trained
        elif self._find_target(losses) is Target.PREPARED:
            self._has_other_model_trained = True

    def _join_or_postpone(self, losses: Sequence[Tensor]) -> bool:
        """Return whether to average now, although this worker's pass reached none of the model's parameters.

        If the pass trained other weights, the exchange may be postponed to the model's own pass.
        """
        if not self._may_others_average():
            return False
        if self._is_pass_announced:
            return True
        if (target := self._find_target(losses)) in (Target.NOTHING, Target.SAME_OPTIMIZER):
            return True
        if target is Target.PREPARED and not (self._is_only_model or self._trains_after_other_model):
            return True  # the models take turns by micro-batch
        if self.averager.is_applied or self._has_accumulated:  # else this step has had its exchange
            self._postponed_by = target
        return False

    def _find_target(self, losses: Sequence[Tensor]) -> Target:
        """Return what a backward pass trains that has reached none of the model's parameters.

        A worker that drops its loss must still average with the others. The pass of a probe or of another
        model looks the same to autograd's hooks, but the model's own pass may follow it.
        """
        leaves = find_leaves_in_graph(losses)
        if not any(isinstance(leaf, nn.Parameter) for leaf in leaves) and (
            all(leaf.numel() == 1 for leaf in leaves) or not any(loss.any() for loss in losses)
        ):
            return Target.NOTHING
        if not leaves.isdisjoint(self._run.list_params_of_model_optimizers(self.module)):
            return Target.SAME_OPTIMIZER
        if not leaves.isdisjoint(self._run.list_params_of_optimizers_and_models()):
            return Target.PREPARED
        return Target.UNPREPARED

    def _may_others_average(self) -> bool:
        """Return whether other workers may average in a backward pass that gave this one no gradient."""
        if self._ends_step and self._has_accumulated and self._list_with_gradients():
            return True  # only earlier micro-batches have used this model
        trains_inner_model = self.averager.has_averaged and not self._is_wrapper_used
        return self._is_only_model and (self._follows_forward or trains_inner_model)

    def _find_settled_shared_parameters(self) -> set[int]:
        """Return the ids of the parameters whose gradients a later wrapper's synchronizer has dealt with.

        That wrapper shares parameters with this one, and finishes each backward pass first.
        """
        settled = [
            other for other in self.later_sharers if not (other.has_local_gradients or other.is_retired)
        ]
        return {id(p) for other in settled for p in other.averager.parameters.agreed.values()}

    # ---- uses of the gradients ----

    def average_local_gradients(self, is_for_step: bool = False) -> bool:
        """Average the gradients that are still local, before their use; return whether it averaged.

        Args:
            is_for_step: whether this model's optimizer will apply them. Clipping may concern other weights.
        """
        is_used = is_for_step or (
            self._postponed_by is Target.PREPARED and not self._trains_after_other_model
        )
        is_due = self._postponed_by is not None and is_used and self.is_enabled
        if not (is_due or (self._may_have_local_gradients() and self._list_with_gradients())):
            return False
        self.bypasses_wrapper = True
        if self._pass_past_wrapper is PassKind.LOCAL:  # a worker was only late for the roll call
            self._pass_past_wrapper = PassKind.PRESUMED
        with run_callbacks_at_end():
            self._finish_pass(Arrivals(), is_presumed=True)
        return True

    def before_unscale(self, optimizer: Optimizer) -> None:
        """Average the gradients that are still local, before ``GradScaler`` unscales them.

        All workers then find the same overflows, and keep the same loss scale.
        """
        if self._is_trained_by(optimizer) and self._is_on_all_workers(optimizer):
            self.average_local_gradients(is_for_step=True)

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """Check that the gradients that an optimizer is about to apply are averaged, and count the step."""
        if self._is_trained_by(optimizer):
            self._check_step(optimizer)
        # Any later gradients are new.
        self.has_local_gradients |= self._may_assign_gradients
        self._is_new_step = True
        self._has_forward_in_step = False

    def _check_step(self, optimizer: Optimizer) -> None:
        if self._is_in_backward:
            raise make_update_in_backward_error()
        if not optimizer.state and is_dummy_step():
            return  # Its gradients are zeros, and one worker may take it alone.
        if self._is_on_all_workers(optimizer):
            if self.average_local_gradients(is_for_step=True):
                warn_once(
                    "Some gradients were averaged only in optimizer.step(), so what read or clipped them "
                    "before saw one worker's. Use accelerator.backward(), or clip with "
                    "accelerator.clip_grad_norm_()."
                )
            self.averager.record_step()
            self._postponed_by = None
        elif self._applies_local_gradients(optimizer) and not is_nested_step():
            warn_once(
                "An optimizer that was not prepared applies gradients that were not averaged, so each worker "
                "updates its own weights. To train together, pass it to accelerator.prepare()."
            )

    def _is_trained_by(self, optimizer: Optimizer) -> bool:
        return not self.is_retired and self.averager.parameters.is_trained_by(optimizer)

    def _is_on_all_workers(self, optimizer: Optimizer) -> bool:
        # Beside the prepared optimizers, one worker may have another, as for test-time training.
        return not self._run.has_optimizers or any(run.has_optimizer(optimizer) for run in self.runs)

    def _applies_local_gradients(self, optimizer: Optimizer) -> bool:
        if not self._may_have_local_gradients():
            return False
        local = set(map(id, self._list_with_gradients())) - self._find_settled_shared_parameters()
        return not local.isdisjoint(map(id, get_params(optimizer)))

    def _may_have_local_gradients(self) -> bool:
        """Return whether some gradients may still need averaging.

        A backward pass may have left them local, or the script may have assigned them after a forward pass.
        """
        if self.is_retired or not self.is_enabled:
            return False
        is_local = self.has_local_gradients or (self._is_new_step and self._has_forward_in_step)
        return is_local and self._run.averages_gradients(self.module)

    def _list_with_gradients(self) -> list[Tensor]:
        return [p for p in self.averager.parameters.list_trainable() if p.grad is not None]

    def _finish_pass(self, arrivals: Arrivals, is_presumed: bool) -> None:
        self._follows_forward = self.has_local_gradients = self._has_accumulated = self._is_new_step = False
        self._is_pass_announced = self._trains_after_other_model = False
        self._postponed_by = None
        with self._run.translate_errors():
            self.averager.finish(arrivals, is_presumed)

    def __reduce__(self) -> tuple[Any, ...]:
        return bool, ()  # a copy of the wrapper has no synchronizer, and gets torch's reducer


class _GradientSnapshot:
    """Tells whether a pass has written gradients, without a hook and without keeping them alive."""

    def __init__(self, params: list[Tensor]) -> None:
        self._params = params
        self._versions = self._read_versions()

    def has_changed(self, ignored: Container[int] = ()) -> bool:
        states = zip(self._params, self._versions, self._read_versions(), strict=True)
        return any([before != now and id(p) not in ignored for p, before, now in states])  # noqa: C419

    def _read_versions(self) -> list[tuple[int, int] | None]:
        return [None if (grad := p.grad) is None else (id(grad), grad._version) for p in self._params]

"""Evaluate and save a Trainer's model at the mean of all workers, and log per-worker metrics."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, wraps
from itertools import zip_longest
from typing import Any

from torch import nn
from transformers import TrainerCallback

from hf_decentral.plugin.meter import ThroughputMeter, estimate_consensus_distance
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.trainer.final_weights import FinalWeights
from hf_decentral.trainer.lockstep import make_desync_detecting_gather
from hf_decentral.utils.log import warn_once

MODEL_SAVE = "save_model()"
_BEFORE_FIRST_STEP = ("on_init_end", "on_train_begin")
_state_dict_checks: list[Callable[[nn.Module], None]] = []


class StepTimer(TrainerCallback):
    """Times a Trainer's steps, without evaluations and checkpoints."""

    def __init__(self, plugin: DecentralizedPlugin) -> None:
        self.meter = ThroughputMeter(plugin)
        self._running = False

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Start timing training steps, unless the timer is already running."""
        if not self._running:
            self.meter.start(state.global_step)
            self._running = True

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Pause the timer before an evaluation or checkpoint; before a log entry, only update its totals."""
        if self._running and (control.should_evaluate or control.should_save or control.should_training_stop):
            self.meter.stop(state.global_step)
            self._running = False
        elif self._running and control.should_log:
            self.meter.update_totals(state.global_step)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Pause the timer before the evaluation or checkpoint at the end of an epoch."""
        self.on_step_end(args, state, control)


class WorkerMetrics:
    """Collects the workers' loss range, bytes sent and waiting time for the Trainer's next log entry.

    ``entry`` holds them from the end of a step until that entry is logged.
    """

    def __init__(self) -> None:
        self.entry: dict[str, Any] = {}
        self._shares: list[float] = []  # of each worker, summed over the steps since the last entry
        self._steps = 0
        self._before = (0.0, 0.0)
        self._logged: object = None  # the last choice of the topology auto

    def reset(self, plugin: DecentralizedPlugin) -> None:
        """Start counting sent bytes and waiting time."""
        self._before = (plugin.sent_bytes, plugin.waited_seconds)
        self._shares = []
        self._steps = 0

    def record_tokens(self, token_counts: Sequence[float]) -> None:
        """Record each worker's token count in one step.

        The Trainer scales a worker's loss by its share of all tokens. The counts undo that in the log.
        """
        shares = [len(token_counts) * count / (sum(token_counts) or 1) for count in token_counts]
        self._shares = [a + b for a, b in zip_longest(self._shares, shares, fillvalue=0.0)]
        self._steps += 1

    def collect(
        self, plugin: DecentralizedPlugin, losses: list[float], with_consensus_distance: bool
    ) -> None:
        """Set :attr:`entry`, given each worker's mean loss since the last one.

        ``with_consensus_distance`` makes the call collective, and adds how far the workers' weights are from
        their mean. Once ``--topology auto`` has chosen a topology, the next entry also names it.
        """
        shares = [total / self._steps for total in self._shares] or [1.0] * len(losses)
        losses = [loss / share for loss, share in zip(losses, shares, strict=True) if share] or losses
        metrics: dict[str, Any] = {"loss_worker_min": min(losses), "loss_worker_max": max(losses)}
        self._shares = []
        self._steps = 0
        if with_consensus_distance:
            metrics["consensus_distance"] = estimate_consensus_distance(plugin)
        metrics["sent_bytes"] = plugin.sent_bytes - self._before[0]
        metrics["waited_seconds"] = plugin.waited_seconds - self._before[1]
        if plugin.auto is not None and plugin.auto.chosen not in (None, self._logged):
            self._logged = plugin.auto.chosen
            metrics |= {"topology": plugin.topology, "averaging": plugin.averaging}
        self.entry = metrics

    def pop_entry(self) -> dict[str, Any]:
        """Return the collected metrics, and clear them so that they are logged once."""
        entry = self.entry
        self.entry = {}
        return entry


class WeightAverager:
    """Replaces a model's weights by their average over all workers, unless they are known to be equal."""

    def __init__(self, plugin: DecentralizedPlugin) -> None:
        self._plugin = plugin
        self._inside = False
        self._final: FinalWeights | None = None  # None until a training has ended

    @contextmanager
    def use_averaged_weights(self, model: nn.Module, operation: str) -> Iterator[None]:
        """Give the model the workers' average weights in this context. Collective unless already equal.

        After a training the average stays, so that the script also copies the model that it has evaluated.
        """
        if operation != MODEL_SAVE:  # which one worker may call alone
            self._plugin.handler.move_weights(model, ahead=False)
        if (
            self._inside
            or not self._plugin.exchanges_parameters(model)
            or (self._final is not None and not self._final.must_average(model, operation))
        ):
            yield
            return
        # Fails clearly if only some workers made this call.
        make_desync_detecting_gather(self._plugin, operation)(None)
        if self._final is not None and not self._is_averaged:
            self.average_parameters(model)
            yield
            return
        with self._plugin.averaged(model):
            self._inside = True
            try:
                yield
            finally:
                self._inside = False

    @property
    def _is_averaged(self) -> bool:
        return self._inside or any(handle.is_suspended for handle in self._plugin.handler.handles)

    @contextmanager
    def warn_if_weights_are_read(self, model: nn.Module, event: str) -> Iterator[None]:
        """Warn if a callback in this context takes the model's weights while the workers' differ."""
        handler = self._plugin.handler

        def check(module: nn.Module) -> None:
            if self._is_averaged or all(map(handler.keeps_replicas_equal, handler.optimizers)):
                return
            if not handler.exchanges_parameters(module):
                return
            if self._final is None or self._final.have_changed(model):
                warn_once(
                    f"A callback's {event} took one worker's weights, by state_dict() or save_pretrained(). "
                    "Under gossip the model is the mean of all workers. Save it in on_save or on_train_end, "
                    "or call trainer.save_model(folder) on every worker."
                )

        if event == "on_train_end" and self._final is not None:
            # The Trainer may have loaded its best checkpoint, and a callback may write other weights next.
            self._final.record(model)
        if not handler.replicas_differ or event in _BEFORE_FIRST_STEP:
            yield
            return
        _report_state_dict_calls()
        _state_dict_checks.append(check)
        try:
            yield
        finally:
            _state_dict_checks.pop()

    def average_parameters(self, model: nn.Module) -> None:
        """Permanently replace every worker's weights by the mean. Collective."""
        self._plugin.average_parameters()
        if self._final is not None:
            self._final.record(model)
        elif self._plugin.exchanges_parameters(model):
            self._final = FinalWeights(self._plugin, model)

    def begin_training(self) -> None:
        """Note that the workers' weights are about to differ."""
        self._final = None

    def end_training(self, model: nn.Module) -> None:
        """Note that ``train()`` returns, after which one worker may save the model alone."""
        if self._final is not None:
            self._final.allow_lone_calls(model)


@cache
def _report_state_dict_calls() -> None:
    """Wrap ``Module.state_dict``. A hook on the model would be copied and pickled with it."""
    original = nn.Module.state_dict

    @wraps(original)
    def state_dict(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        if _state_dict_checks and "destination" not in kwargs:  # state_dict() passes it to submodules
            _state_dict_checks[-1](module)
        return original(module, *args, **kwargs)

    nn.Module.state_dict = state_dict  # type: ignore[method-assign, assignment]

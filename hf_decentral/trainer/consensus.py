"""The mean of all workers while a Trainer's model is judged or saved, and what its log says of them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import zip_longest
from typing import Any

from torch import nn
from transformers import TrainerCallback

from hf_decentral.plugin.meter import Meter, estimate_distance
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.trainer.lockstep import gather_for


class StepTimer(TrainerCallback):
    """Times a Trainer's steps, without evaluations and checkpoints."""

    def __init__(self, plugin: DecentralizedPlugin) -> None:
        self.meter = Meter(plugin)
        self._running = False

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Go on after what was not a step."""
        if not self._running:
            self.meter.start(state.global_step)
            self._running = True

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Stop before what is not a step. Not for a log entry: stopping waits for the gossip exchange."""
        if self._running and (control.should_evaluate or control.should_save or control.should_training_stop):
            self.meter.stop(state.global_step)
            self._running = False
        elif self._running and control.should_log:
            self.meter.lap(state.global_step)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Stop before an epoch's evaluation or checkpoint."""
        self.on_step_end(args, state, control)


class Report:
    """What a Trainer's log says of the workers; ``losses`` are theirs, for the next line."""

    def __init__(self) -> None:
        self.losses: list[float] = []
        self._shares: list[float] = []  # of each worker, summed over the steps since the last line
        self._steps = 0
        self._before = (0.0, 0.0)
        self._logged: object = None  # the last choice of the topology auto

    def begin(self, plugin: DecentralizedPlugin) -> None:
        """Count bytes and seconds from now on."""
        self._before = (plugin.sent_bytes, plugin.waited_seconds)
        self._shares, self._steps = [], 0

    def note_tokens(self, counts: list[int]) -> None:
        """Record the workers' tokens in a step: the Trainer scales each one's loss by its share of them."""
        shares = [len(counts) * count / (sum(counts) or 1) for count in counts]
        self._shares = [a + b for a, b in zip_longest(self._shares, shares, fillvalue=0.0)]
        self._steps += 1

    def line(self, plugin: DecentralizedPlugin, distance: bool) -> dict[str, Any]:
        """What to add to the next line. Collective with ``distance``, the consensus distance.

        The first line after the choice of ``--topology auto`` also has what was chosen.
        """
        shares = [total / self._steps for total in self._shares] or [1.0] * len(self.losses)
        losses = [
            loss / share for loss, share in zip(self.losses, shares, strict=True) if share
        ] or self.losses
        line: dict[str, Any] = {"loss_worker_min": min(losses), "loss_worker_max": max(losses)}
        self.losses, self._shares, self._steps = [], [], 0
        if distance:
            line["consensus_distance"] = estimate_distance(plugin)
        line["sent_bytes"] = plugin.sent_bytes - self._before[0]
        line["waited_seconds"] = plugin.waited_seconds - self._before[1]
        if plugin.auto is not None and plugin.auto.chosen not in (None, self._logged):
            self._logged = plugin.auto.chosen
            line |= {"topology": plugin.topology, "averaging": plugin.averaging}
        return line


class Consensus:
    """The mean of all workers, in the place of a model's weights; nested contexts average once."""

    def __init__(self, plugin: DecentralizedPlugin) -> None:
        self._plugin = plugin
        self._inside = False
        self._united: tuple[int, ...] | None = None  # versions of the parameters that are equal everywhere

    @contextmanager
    def of(self, model: nn.Module, what: str) -> Iterator[None]:
        """The model holds the mean. Collective, unless every worker has it already."""
        if self._inside or not self._plugin.exchanges_parameters(model) or self._united == _versions(model):
            yield
            return
        gather_for(self._plugin, what)(None)
        with self._plugin.averaged(model):
            self._inside = True
            try:
                yield
            finally:
                self._inside = False

    def average_parameters(self, model: nn.Module) -> None:
        """Give every worker the mean, for good. Collective."""
        self._plugin.average_parameters()
        self.mark_synchronized(model)

    def mark_synchronized(self, model: nn.Module | None) -> None:
        """Remember that all workers have the same weights now; None: that they train again."""
        self._united = None if model is None else _versions(model)


def _versions(model: nn.Module) -> tuple[int, ...]:
    return tuple(p._version for p in model.parameters())

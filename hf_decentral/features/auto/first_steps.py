"""The first steps of a ``topology="auto"`` run, in which workers train alone and are timed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median, median_low
from typing import Any, cast

import torch
from torch import nn
from torch._compile import _disable_dynamo
from torch.optim import Optimizer

from hf_decentral.errors import DecentralizedError
from hf_decentral.job.config.strategy import is_auto_topology
from hf_decentral.job.planner.calibration import measure_cluster
from hf_decentral.job.planner.codec_costs import get_trainable_parameter_shapes
from hf_decentral.job.planner.measured import write_cluster_file
from hf_decentral.job.planner.timers import StepPhaseTimer, StepTimeSummary
from hf_decentral.rounds import Round
from hf_decentral.sync.gossip import Gossip, gossip
from hf_decentral.sync.gossip.stream.shared_model import SharedModel
from hf_decentral.sync.replicas.parameters import count_trained_bytes, get_params
from hf_decentral.sync.replicas.steps import is_dummy_step
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.topology.base import Topology
from hf_decentral.utils.log import print_status

# The time budgets for probing links and timing codecs, in steps: together 1 % of a 400-step run. They are
# clamped to a range of seconds, since steps of milliseconds would leave too little time to measure.
_PROBE_STEPS = 3.0
_PROBE_SECONDS = (0.3, 5.0)
_CODEC_STEPS = 1.0
_CODEC_SECONDS = (0.1, 2.0)
_MAX_CODEC_BYTES = 12_000_000  # codecs are timed on at most this much, and the result is scaled

_WARM_UP = 2  # the first steps are slower, and are not timed
_TIMED_STEPS = 8
TRIAL_STEPS = _WARM_UP + _TIMED_STEPS + 1  # the choice is made at the end of one more, untimed step
MIN_RESUMED_STEPS = _WARM_UP + _TIMED_STEPS // 2 + 1  # for a trial that resumes from a checkpoint


def build_no_communication_topology(name: str, workers: int) -> Topology:
    """Return a topology in which no worker communicates, used while ``"auto"`` times the first steps."""
    return Topology.from_rounds(name, [Round.identity(workers)])


class StepTimingTrial:
    """Times the first steps of one optimizer, so that ``topology="auto"`` can choose from the step times.

    Args:
        before: a callback that all workers run before the first of these steps.
        after: a callback that all workers run after every step, also once the topology is chosen.

    Attributes:
        method: the topology and averaging that the optimizer has been given; None while it trains alone.
        seconds: the time of each of these steps.
        phase_timer: times their passes too, if a cluster file is to be written.
        initial_weights: the weights before the first step, if streamed gossip may continue from them.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        model: nn.Module | None,
        after: Callable[[StepTimingTrial], None],
        before: Callable[[StepTimingTrial], None] = lambda trial: None,
    ) -> None:
        self.optimizer = optimizer
        self.handle: Gossip = gossip(optimizer)
        self.method: tuple[str, str] | None = None
        self.seconds: list[float] = []
        self._step_began = 0.0
        self.phase_timer: StepPhaseTimer | None = None
        self.model = model
        self.initial_weights: SharedModel | None = None
        self._before_first_step = before
        self._on_step = after
        self._step = 0
        self._first_step: int | None = None
        self._length = TRIAL_STEPS
        self.hooks = [
            optimizer.register_step_pre_hook(self._record_step_number),
            optimizer.register_step_post_hook(self._advance_trial_after_step),
        ]

    @property
    def is_active(self) -> bool:
        """Whether the optimizer has no topology yet, and so does not communicate."""
        return is_auto_topology(self.handle.topology.name)

    @property
    def steps_since_trial_end(self) -> int:
        """The number of steps since the timed first steps ended; negative while they last."""
        if self._first_step is None:
            return -TRIAL_STEPS
        # A resumed trial ends at its original step, unless that leaves too few steps to time.
        end = (
            self._first_step + TRIAL_STEPS
            if self._length == TRIAL_STEPS
            else max(TRIAL_STEPS, self._first_step + self._length)
        )
        return self.handle.step - end

    @property
    def parameter_bytes(self) -> int:
        """The total size in bytes of the parameters that the optimizer trains."""
        return count_trained_bytes(self.optimizer)

    @property
    def device(self) -> torch.device:
        """The device of the optimizer's parameters."""
        return get_params(self.optimizer)[0].device

    def start_timing(self, steps: int, times_phases: bool) -> None:
        """Start timing the optimizer's next ``steps`` steps.

        Args:
            times_phases: whether to time their passes too. That needs a hook on the model, which
                ``torch.compile(fullgraph=True)`` may refuse.
        """
        self.stop_timing()
        self._first_step = None
        self._length = steps
        self.initial_weights = None
        self.phase_timer = StepPhaseTimer(self.optimizer, self.model) if times_phases else None
        self.seconds = []
        self._step_began = read_clock_after_device_sync(self.device)

    def estimate_compute(self) -> float:
        """Return the seconds of a usual step. One that warms up serves only if the choice cannot wait."""
        return median_low(self.seconds[_WARM_UP:] or self.seconds[-1:])

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Return a context whose time belongs to no step."""
        began = read_clock_after_device_sync(self.device)
        yield
        self._step_began += read_clock_after_device_sync(self.device) - began

    def stop_timing(self) -> None:
        """Remove the hooks that time the passes."""
        if self.phase_timer is not None:
            self.phase_timer.remove_hooks()
            self.phase_timer = None

    @_disable_dynamo
    def _record_step_number(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        self._step = self.handle.step
        if self.initial_weights is not None:
            self.initial_weights.edits.detect()
        if self.is_active and self._first_step is None and (optimizer.state or not is_dummy_step()):
            self._first_step = self._step
            self._before_first_step(self)

    @_disable_dynamo
    def _advance_trial_after_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        step = self.handle.step
        if step == self._step:
            return  # this is a nested super().step()
        if self.phase_timer is not None and step - _WARM_UP == self._first_step:
            self.phase_timer.clear()
        if self.is_active:
            now = read_clock_after_device_sync(self.device)
            self.seconds.append(now - self._step_began)
            self._step_began = now
        if self.initial_weights is not None and self.handle.workers > 2:  # so a stream may have a gain
            self.initial_weights.edits.record_weights()  # which must not multiply what the script writes
        self._on_step(self)


def write_measured_cluster(trial: StepTimingTrial, hosts: tuple[int, ...], path: Path) -> None:
    """Measure all links and codecs, and write them with the trial's steps as a cluster file. Collective.

    If the file cannot be made, worker 0 says why, and the run continues.

    Raises:
        PeerLost: a worker did not answer.
    """
    transport = trial.handle.transport
    steps: list[StepTimeSummary] = transport.gather(cast(StepPhaseTimer, trial.phase_timer).summarize())
    untimed = [str(worker) for worker, summary in enumerate(steps) if not summary.compute_seconds]
    is_writer = transport.local[0] == 0
    if untimed:
        if is_writer:
            print_status(
                f"{path} is not written, since no step of worker {', '.join(untimed)} could be timed. "
                "Only steps without an evaluation are timed, so evaluate less often in the first steps."
            )
        return

    step = max(median(summary.compute_seconds) + median(summary.local_seconds) for summary in steps)
    measurements = measure_cluster(
        steps,
        get_trainable_parameter_shapes(get_params(trial.optimizer)),
        hosts,
        trial.device,
        transport.gather,
        parameter_bytes=trial.parameter_bytes,
        link_seconds=_clamp(_PROBE_STEPS * step, _PROBE_SECONDS),
        codec_seconds=_clamp(_CODEC_STEPS * step, _CODEC_SECONDS),
        max_codec_bytes=_MAX_CODEC_BYTES,
    )
    if not is_writer:
        return
    model = "" if trial.model is None else type(trial.model).__name__
    try:
        write_cluster_file(path, measurements.build_cluster_profile(steps, model))
        print_status(f"wrote the cluster measurements to {path}, for hf-decentral plan --cluster")
    except DecentralizedError as error:
        print_status(str(error))


def _clamp(value: float, limits: tuple[float, float]) -> float:
    return min(max(value, limits[0]), limits[1])

"""The first steps of a ``topology="auto"`` run, in which workers train alone and the cluster is measured."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import median
from typing import Any

from torch import nn
from torch._compile import _disable_dynamo
from torch.optim import Optimizer

from hf_decentral.errors import SettingsError
from hf_decentral.job.config.strategy import is_auto_topology
from hf_decentral.job.planner.calibration import RawClusterMeasurements, measure_cluster
from hf_decentral.job.planner.codec_costs import get_trainable_parameter_shapes
from hf_decentral.job.planner.measured import ClusterProfile
from hf_decentral.job.planner.timers import StepPhaseTimer, StepTimeSummary
from hf_decentral.rounds import Round
from hf_decentral.sync.gossip import Gossip, gossip
from hf_decentral.sync.gossip.stream.shared_model import SharedModel
from hf_decentral.sync.replicas.parameters import count_trained_bytes, get_params
from hf_decentral.sync.replicas.steps import is_dummy_step
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.topology.base import Topology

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
        self.timer: StepPhaseTimer | None = None
        self.model = model
        self.initial_weights: SharedModel | None = None
        self._before_first_step = before
        self._on_step = after
        self._step = 0
        self._first_step: int | None = None
        self._length = TRIAL_STEPS
        self._durations: list[float] = []
        self._step_began = 0.0
        optimizer.register_step_pre_hook(self._record_step_number)
        optimizer.register_step_post_hook(self._advance_trial_after_step)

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
    def has_begun(self) -> bool:
        """Whether a step has been taken since :meth:`start_timing`."""
        return bool(self._durations)

    @property
    def step_seconds(self) -> float:
        """The lower quartile of the times of whole steps so far; 0 before the first.

        Later steps are rather faster than these, in which caches fill and the workers agree on their shares.
        """
        durations = sorted(self._durations[_WARM_UP:] or self._durations[-1:] or [0.0])
        return durations[len(durations) // 4]

    def restart_step_clock(self) -> None:
        """Leave the time since the last step out of :attr:`step_seconds`, as that of an evaluation."""
        self._step_began = read_clock_after_device_sync(get_params(self.optimizer)[0].device)

    def start_timing(self, steps: int = TRIAL_STEPS, times_phases: bool = True) -> None:
        """Start timing the optimizer's next ``steps`` steps.

        Args:
            times_phases: whether to time their passes too, for the planner. That needs a hook on the model,
                which ``torch.compile(fullgraph=True)`` may refuse.
        """
        self.stop_timing()
        self._first_step = None
        self._length = steps
        self.initial_weights = None
        self.timer = StepPhaseTimer(self.optimizer, self.model) if times_phases else None
        self._durations = []
        self.restart_step_clock()

    def summarize_steps(self) -> StepTimeSummary:
        """Return a summary of the timed steps, waiting for the GPU to finish them."""
        return (
            StepTimeSummary((), (), None, (), self.parameter_bytes)
            if self.timer is None
            else self.timer.summarize()
        )

    def stop_timing(self) -> None:
        """Stop timing, and remove the timer's hooks."""
        if self.timer is not None:
            self.timer.remove_hooks()
            self.timer = None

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
        if self.timer is not None and step - _WARM_UP == self._first_step:
            self.timer.clear()
        if self.is_active:
            began = self._step_began
            self.restart_step_clock()
            self._durations.append(self._step_began - began)
        if self.initial_weights is not None and self.handle.workers > 2:  # so a stream may have a gain
            self.initial_weights.edits.record_weights()  # which must not multiply what the script writes
        self._on_step(self)


def measure_cluster_after_trial(
    trial: StepTimingTrial,
    hosts: tuple[int, ...],
    methods: Sequence[str],
    time_all_reduce_codecs: bool = False,
) -> RawClusterMeasurements:
    """Gather all workers' step times, then measure the network and compression ``methods``. Collective.

    Args:
        time_all_reduce_codecs: also time the quantizers of All-Reduce.

    Raises:
        PeerLost: a worker did not answer.
    """
    gather = trial.handle.transport.gather
    params = [p for group in trial.optimizer.param_groups for p in group["params"]]
    steps: list[StepTimeSummary] = gather(trial.summarize_steps())
    timed = [s for s in steps if s.compute_seconds]
    step = max((median(s.compute_seconds) + median(s.local_seconds) for s in timed), default=0.0)
    return measure_cluster(
        steps,
        get_trainable_parameter_shapes(params),
        hosts,
        params[0].device,
        gather,
        parameter_bytes=trial.parameter_bytes,
        link_seconds=_clamp(_PROBE_STEPS * step, _PROBE_SECONDS),
        codec_seconds=_clamp(_CODEC_STEPS * step, _CODEC_SECONDS),
        methods=methods,
        gradients=time_all_reduce_codecs,
        max_codec_bytes=_MAX_CODEC_BYTES,
    )


def build_profile_from_trial(trial: StepTimingTrial, measurements: RawClusterMeasurements) -> ClusterProfile:
    """Convert raw step and network measurements to the cluster description that the planner reads.

    Raises:
        SettingsError: a worker has timed no step.
    """
    untimed = [str(worker) for worker, s in enumerate(measurements.steps) if not s.compute_seconds]
    if untimed:
        raise SettingsError(
            f"no step of worker{'s' if len(untimed) > 1 else ''} {', '.join(untimed)} could be timed",
            "only steps without an evaluation are timed",
            "evaluate less often in the first steps",
        )
    model = "" if trial.model is None else type(trial.model).__name__
    return measurements.build_cluster_profile(measurements.steps, model)


def _clamp(value: float, limits: tuple[float, float]) -> float:
    return min(max(value, limits[0]), limits[1])

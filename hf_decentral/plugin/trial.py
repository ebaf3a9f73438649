"""The first steps of a run that chooses its topology: nothing is sent, and the cluster is measured."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import median
from typing import Any

from torch import nn
from torch._compile import _disable_dynamo
from torch.optim import Optimizer

from hf_decentral.config.strategy import is_auto
from hf_decentral.engine import Gossip, gossip
from hf_decentral.engine.gradients import count_trained_bytes
from hf_decentral.errors import SettingsError
from hf_decentral.rounds import Round
from hf_decentral.timing.calibration import Measurements, measure_cluster
from hf_decentral.timing.codec_costs import shapes_of
from hf_decentral.timing.measured import Measured
from hf_decentral.timing.timers import Steps, StepTimer
from hf_decentral.topology.base import Topology

# Links are probed, and codes are timed, for as long as so many steps take: a hundredth of a run of 400.
# Steps of milliseconds would leave too little to measure anything: hence the least and the most seconds.
_PROBE_STEPS, _PROBE_SECONDS = 3.0, (0.3, 5.0)
_CODEC_STEPS, _CODEC_SECONDS = 1.0, (0.1, 2.0)
_CODED_BYTES = 12_000_000  # parameters that are encoded for it; all of a larger model take a multiple

_WARM_UP = 2  # first steps, slower than the others, which do not count
_COUNTED = 8  # steps that are timed
TRIAL = _WARM_UP + _COUNTED + 1  # steps until the choice, which is made at the end of one that does not count
LEAST = _WARM_UP + _COUNTED // 2 + 1  # steps of a trial that goes on from a checkpoint


Among = tuple[list[str], list[str] | None]
"""Topologies to choose from, and averaging methods; None: the usual ones."""


def build_idle_topology(name: str, workers: int) -> Topology:
    """Nobody talks: the topology of a trial."""
    return Topology.cycle(name, [Round.identity(workers)])


class Trial:
    """One decentralized optimizer of a run that is to choose.

    ``after`` is called after each of its steps without a choice, on all workers. ``among`` is what goes with
    this optimizer, once that was looked for.
    """

    def __init__(self, optimizer: Optimizer, model: nn.Module | None, after: Callable[[Trial], None]) -> None:
        self.optimizer = optimizer
        self.handle: Gossip = gossip(optimizer)
        self.timer: StepTimer | None = None
        self.among: Among | None = None
        self.model = model
        self._call = after
        self._step = 0
        self._begun: int | None = None
        self._least = TRIAL
        optimizer.register_step_pre_hook(self._before)
        optimizer.register_step_post_hook(self._after)

    @property
    def on(self) -> bool:
        """Whether nothing is sent yet."""
        return is_auto(self.handle.topology.name)

    @property
    def done(self) -> int:
        """Steps since the end of the trial; negative before it."""
        if self._begun is None:
            return -TRIAL
        # A trial that a checkpoint interrupted ends with the step with which it would have ended.
        end = self._begun + TRIAL if self._least == TRIAL else max(TRIAL, self._begun + self._least)
        return self.handle.step - end

    @property
    def size(self) -> int:
        """Bytes of the trained parameters."""
        return count_trained_bytes(self.optimizer)

    def begin(self, steps: int = TRIAL) -> None:
        """Time so many steps from the next one on."""
        self.end()
        self._begun, self._least = None, steps
        self.timer = StepTimer(self.optimizer, self.model)

    def timed(self) -> Steps:
        """What was timed; waits for steps that a GPU has not done yet."""
        return Steps((), (), None, (), self.size) if self.timer is None else self.timer.steps()

    def end(self) -> None:
        """Time no more steps."""
        if self.timer is not None:
            self.timer.remove()
            self.timer = None

    @_disable_dynamo
    def _before(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._step = self.handle.step

    @_disable_dynamo
    def _after(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        step = self.handle.step
        if not self.on or step == self._step:
            return  # the inner one of two: step() of a class that calls super().step()
        if self._begun is None:
            self._begun = self._step
        if self.timer is not None and step == self._begun + _WARM_UP:
            self.timer.clear()
        self._call(self)


def measure_trial(
    trial: Trial, hosts: tuple[int, ...], methods: Sequence[str], gradients: bool = False
) -> Measurements:
    """Gather the step times of a trial, then measure the links and the codecs of ``methods``. Collective.

    Args:
        gradients: also time the quantizers of All-Reduce.

    Raises:
        PeerLost: a worker did not answer.
    """
    gather = trial.handle.transport.gather
    params = [p for group in trial.optimizer.param_groups for p in group["params"]]
    steps: list[Steps] = gather(trial.timed())
    timed = [s for s in steps if s.compute_seconds]
    step = max((median(s.compute_seconds) + median(s.local_seconds) for s in timed), default=0.0)
    return measure_cluster(
        steps,
        shapes_of(params),
        hosts,
        params[0].device,
        gather,
        parameter_bytes=trial.size,
        link_seconds=_within(_PROBE_STEPS * step, _PROBE_SECONDS),
        codec_seconds=_within(_CODEC_STEPS * step, _CODEC_SECONDS),
        methods=methods,
        gradients=gradients,
        max_codec_bytes=_CODED_BYTES,
    )


def describe_trial(trial: Trial, measurements: Measurements) -> Measured:
    """Return the cluster description for the measurements of a trial.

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
    return measurements.to_measured(measurements.steps, model)


def _within(value: float, limits: tuple[float, float]) -> float:
    return min(max(value, limits[0]), limits[1])

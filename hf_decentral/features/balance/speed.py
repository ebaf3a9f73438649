"""Measure how long a worker computes in a step, and how long the whole step takes."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from statistics import fmean, median, median_low
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch._compile import _disable_dynamo

from hf_decentral.features.balance.lengths.costs import TimedPass
from hf_decentral.sync.transport.stopwatch import Stopwatch, wait_wrappers

_RECENT_SAMPLES = 3
_MAX_SAMPLES = 32
_FEW_SAMPLES_ERROR = 0.12
_JUMP = 1.25  # recent samples that all differ by this factor replace the older ones


class Duration(NamedTuple):
    """A measured time, 0 if unknown, and its relative error."""

    seconds: float = 0.0
    error: float = 0.0

    @property
    def low(self) -> float:
        """The shortest time that the samples support."""
        return self.seconds / (1 + self.error)

    @property
    def high(self) -> float:
        """The longest time that the samples support."""
        return self.seconds * (1 + self.error)


class WorkerTimes(NamedTuple):
    """A worker's time for the passes of a step and for all of it, since its share or speed last changed."""

    compute: Duration = Duration()
    step: Duration = Duration()
    samples: int = 0


class DurationEstimator:
    """Estimates a time from its recent samples, ignoring single outliers."""

    def __init__(self) -> None:
        self._samples: deque[float] = deque(maxlen=_MAX_SAMPLES)

    def __len__(self) -> int:
        return len(self._samples)

    def add_sample(self, seconds: float) -> None:
        """Record one step's seconds."""
        self._samples.append(seconds)
        samples = list(self._samples)
        older = samples[:-_RECENT_SAMPLES]
        recent = samples[-_RECENT_SAMPLES:]
        if older and (min(recent) > _JUMP * median(older) or _JUMP * max(recent) < median(older)):
            self._samples = deque(recent, maxlen=_MAX_SAMPLES)

    def estimate_duration(self) -> Duration:
        """Return the median of the samples, with its error."""
        if not self._samples or not (center := median_low(self._samples)):
            return Duration()
        if len(self._samples) < _RECENT_SAMPLES:
            return Duration(center, max(_FEW_SAMPLES_ERROR, max(self._samples) / center - 1))
        # One sample may be anything, such as a step that compiled.
        deviations = sorted(abs(sample / center - 1) for sample in self._samples)[:-1]
        return Duration(center, 2 * fmean(deviations) / (len(deviations) - 1) ** 0.5)


class ComputeTimer:
    """Times a step's forward and backward passes up to the last gradient, after which a worker only waits.

    On GPUs it uses events, and reads them only once they have completed. The whole step is timed by the
    host's clock, until :meth:`end_step`.

    Args:
        on_step: a function that gets the passes of each timed step.
    """

    def __init__(self, on_gpu: bool, on_step: Callable[[list[TimedPass]], None] = lambda _: None) -> None:
        self._on_step = on_step
        self._on_gpu = on_gpu
        self._is_warm = False
        self._has_gradient = False
        self._is_running = False
        self._last_param: Any = None
        self._stopwatch = Stopwatch()
        self._passes: list[tuple[int, Stopwatch]] = []  # each with its padded tokens
        self._began: Any = None
        self.reset()

    def reset(self) -> None:
        """Forget the steps so far, which had other shares."""
        self._compute = DurationEstimator()
        self._step = DurationEstimator()
        self._pending: deque[tuple[list[tuple[int, Stopwatch]], float]] = deque()
        self._step_began: float | None = None

    @contextmanager
    def time_step(self, models: Sequence[nn.Module], is_typical: bool = True) -> Iterator[None]:
        """Time the passes that run inside the context; only typical steps enter the estimates."""
        step_began = Stopwatch().record_timestamp()
        params: list[Any] = [self._last_param]
        if not (self._has_gradient and self._last_param.requires_grad):  # it may be unused or frozen
            params = [p for model in models for p in model.parameters() if p.requires_grad]
        self._has_gradient = False
        self._is_running = True
        hooks = [p.register_post_accumulate_grad_hook(self._record_gradient_ready_time) for p in params]
        self._passes = []
        wait_wrappers.append(self.exclude_from_timing)
        try:
            yield
        finally:
            wait_wrappers.remove(self.exclude_from_timing)
            for hook in hooks:
                hook.remove()
        if self._is_warm and self._has_gradient and is_typical:
            self._step_began = step_began
        self._is_warm = True

    def start_pass(self, tokens: int) -> None:
        """Begin a pass of this many padded tokens, inside :meth:`time_step`."""
        if self._passes:
            self._add_elapsed_time()
        self._stopwatch = Stopwatch()
        self._stopwatch.on_gpu = self._on_gpu
        self._passes.append((tokens, self._stopwatch))
        self._began = self._stopwatch.record_timestamp()

    def end_step(self) -> None:
        """End the step that :meth:`time_step` began, unless it has ended."""
        if self._step_began is not None:
            self._pending.append((self._passes, Stopwatch().record_timestamp() - self._step_began))
        self._step_began = None

    @_disable_dynamo
    def _record_gradient_ready_time(self, param: Tensor) -> None:
        self._add_elapsed_time()
        self._began = self._stopwatch.record_timestamp()
        self._last_param = param
        self._has_gradient = True

    def _add_elapsed_time(self) -> None:
        if self._is_running and self._passes:
            self._stopwatch.add_time_since(self._began)

    def stop(self) -> None:
        """Count nothing more in this step. Call it after the last backward pass, which ends in a wait."""
        self._is_running = False

    def exclude_from_timing(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return ``function``, which waits for other workers, wrapped so that its time does not count."""

        def call(*args: Any, **kwargs: Any) -> Any:
            self._add_elapsed_time()
            result = function(*args, **kwargs)
            self._began = self._stopwatch.record_timestamp()
            return result

        return call

    def estimate_times(self) -> WorkerTimes:
        """Return this worker's times, from the steps that its device has finished."""
        while self._pending and all(watch.is_complete for _, watch in self._pending[0][0]):
            watches, seconds = self._pending.popleft()
            passes = [TimedPass(tokens, watch.seconds) for tokens, watch in watches]
            computing = sum(timed.seconds for timed in passes)
            self._on_step(passes)
            self._compute.add_sample(computing)
            self._step.add_sample(max(seconds, computing))  # the host may run ahead of a GPU
        return WorkerTimes(
            self._compute.estimate_duration(), self._step.estimate_duration(), len(self._compute)
        )

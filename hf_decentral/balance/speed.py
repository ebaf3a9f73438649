"""Measure how long a worker takes for a row, and decide when the shares should follow."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from statistics import fmean, median
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch._compile import _disable_dynamo

from hf_decentral.balance.shares import Speeds
from hf_decentral.transport.stopwatch import Stopwatch

_RECENT_SAMPLES, _MAX_SAMPLES = 3, 32
_TWO_SAMPLE_ERROR = 0.12
_JUMP = 1.25  # recent samples that all differ by this factor replace the older ones
_SMALL_GAIN, _LARGE_GAIN = 1.02, 1.2  # of the step time; a large one is taken at once
_FIRST_HOLD, _LONGEST_HOLD = 4, 128  # steps from one small change to the next


class ComputeSecondsPerExample(NamedTuple):
    """A worker's forward and backward time for one example (row), and its relative error; 0 if unknown."""

    seconds: float = 0.0
    error: float = 0.0


class SecondsPerExampleEstimator:
    """Estimates a worker's seconds per row from its recent steps, ignoring single outliers."""

    def __init__(self) -> None:
        self._samples: deque[float] = deque(maxlen=_MAX_SAMPLES)

    def add_sample(self, seconds: float) -> None:
        """Record one step's seconds per row."""
        self._samples.append(seconds)
        samples = list(self._samples)
        older, recent = samples[:-_RECENT_SAMPLES], samples[-_RECENT_SAMPLES:]
        if older and (min(recent) > _JUMP * median(older) or _JUMP * max(recent) < median(older)):
            self._samples = deque(recent, maxlen=_MAX_SAMPLES)

    def estimate_seconds_per_example(self) -> ComputeSecondsPerExample:
        """Return the median of the samples, with its error."""
        if len(self._samples) < 2 or not (center := median(self._samples)):
            return ComputeSecondsPerExample()
        if len(self._samples) == 2:  # enough only if they agree, and for workers that are far apart
            agree = max(self._samples) < _JUMP * min(self._samples)
            return (
                ComputeSecondsPerExample(center, _TWO_SAMPLE_ERROR) if agree else ComputeSecondsPerExample()
            )
        # One sample may be anything, such as a step that compiled.
        deviations = sorted(abs(sample / center - 1) for sample in self._samples)[:-1]
        return ComputeSecondsPerExample(center, 2 * fmean(deviations) / (len(deviations) - 1) ** 0.5)


class ComputeTimer:
    """Times a step's forward and backward passes up to the last gradient, after which a worker only waits.

    On GPUs it uses events, and reads them only once they have completed.
    """

    def __init__(self, on_gpu: bool) -> None:
        self._on_gpu, self._is_warm, self._has_gradient = on_gpu, False, False
        self._is_running = False
        self._last_param: Any = None
        self._stopwatch = Stopwatch()
        self._began: Any = None
        self.reset()

    def reset(self) -> None:
        """Forget the steps so far: with other shares, fixed costs weigh differently."""
        self._estimator = SecondsPerExampleEstimator()
        self._pending: deque[tuple[Stopwatch, int]] = deque()

    @contextmanager
    def time_step(self, models: Sequence[nn.Module], rows: int) -> Iterator[None]:
        """Time the passes over ``rows`` rows that run inside the context."""
        params: list[Any] = [self._last_param]
        if not (self._has_gradient and self._last_param.requires_grad):  # it may be unused or frozen
            params = [p for model in models for p in model.parameters() if p.requires_grad]
        self._has_gradient, self._is_running = False, True
        hooks = [p.register_post_accumulate_grad_hook(self._record_gradient_ready_time) for p in params]
        self._stopwatch = Stopwatch()
        self._stopwatch.on_gpu = self._on_gpu
        self._began = self._stopwatch.record_timestamp()
        try:
            yield
        finally:
            for hook in hooks:
                hook.remove()
        if self._is_warm and self._has_gradient:
            self._pending.append((self._stopwatch, rows))
        self._is_warm = True

    @_disable_dynamo
    def _record_gradient_ready_time(self, param: Tensor) -> None:
        self._add_elapsed_time()
        self._began, self._last_param = self._stopwatch.record_timestamp(), param
        self._has_gradient = True

    def _add_elapsed_time(self) -> None:
        if self._is_running:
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

    def estimate_seconds_per_example(self) -> ComputeSecondsPerExample:
        """Return this worker's seconds per row, from the steps that its device has finished."""
        while self._pending and self._pending[0][0].is_complete:
            stopwatch, rows = self._pending.popleft()
            self._estimator.add_sample(stopwatch.seconds / rows)
        return self._estimator.estimate_seconds_per_example()


class RebalancePolicy:
    """Decides when measured speeds replace those in use.

    A gain must exceed the noise of the measurement. Small gains are taken ever more rarely, because fixed
    costs of a forward pass can make two neighbouring splits each look better than the other.
    """

    def __init__(self) -> None:
        self._hold, self._next_step = _FIRST_HOLD, 0

    def choose_speeds(
        self,
        step: int,
        speeds: Speeds,
        times: Mapping[int, ComputeSecondsPerExample],
        count_rows: Callable[[Speeds], Mapping[int, int]],
    ) -> Speeds:
        """Return new speeds with the mean 1 if they shorten a step enough, and otherwise ``speeds``.

        Args:
            count_rows: a function that returns each worker's rows under given speeds.
        """
        if not all(time.seconds for time in times.values()):
            return speeds
        mean = fmean(1 / time.seconds for time in times.values())
        measured = {worker: 1 / time.seconds / mean for worker, time in times.items()}
        now, then = count_rows(speeds), count_rows(measured)
        # The gain that remains if both bottlenecks were measured in its favour.
        gain = max(now[k] * time.seconds / (1 + time.error) for k, time in times.items()) / max(
            then[k] * time.seconds * (1 + time.error) for k, time in times.items()
        )
        if gain < (_SMALL_GAIN if step >= self._next_step else _LARGE_GAIN):
            return speeds
        self._hold = _FIRST_HOLD if gain >= _LARGE_GAIN else min(2 * self._hold, _LONGEST_HOLD)
        self._next_step = step + self._hold
        return measured

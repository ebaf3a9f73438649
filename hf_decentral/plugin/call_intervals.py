"""Tell a loop's periodic calls from the others, such as the save that follows its last step."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class _CallHistory:
    """The calls of one kind. With the defaults, a call after the first step counts as periodic.

    Attributes:
        step: the step of the latest call.
        interval: the steps between the call before and that one.
        count: the number of calls at that step.
        usual_count: how many of those calls are periodic.
    """

    step: int
    interval: int = 1
    count: int = 1
    usual_count: int = 1


class CallIntervals:
    """The steps at which a script has waited, evaluated or saved.

    A call is periodic if it comes after as many steps as the last one of its kind, after which training
    continued. A further call at the same step is periodic only if that one had such a call too.
    """

    def __init__(self) -> None:
        self._first_step: int | None = None
        self._histories: dict[str, _CallHistory] = {}

    def record_step(self, step: int) -> None:
        """Note that training continues after so many steps."""
        if self._first_step is None:
            self._first_step = step

    def is_periodic(self, kind: str, step: int) -> bool:
        """Return whether a call would be periodic now. Any call before the first step counts as such."""
        history = self._compute_history_after_call(kind, step)
        return history is None or history.count <= history.usual_count

    def record_call(self, kind: str, step: int) -> bool:
        """Note a call, and return whether it is periodic."""
        is_periodic = self.is_periodic(kind, step)
        history = self._compute_history_after_call(kind, step)
        if history is not None:
            self._histories[kind] = history
        return is_periodic

    def _compute_history_after_call(self, kind: str, step: int) -> _CallHistory | None:
        if self._first_step is None:
            return None
        last = self._histories.get(kind, _CallHistory(self._first_step))
        if step == last.step:
            return _CallHistory(step, last.interval, last.count + 1, last.usual_count)
        interval = step - last.step
        return _CallHistory(step, interval, 1, last.count if interval == last.interval else 0)

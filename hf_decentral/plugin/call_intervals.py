"""Tell a loop's periodic calls from the others, such as the save that follows its last step."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class _History:
    """The calls of one kind. The defaults make a call after the first step periodic."""

    step: int  # of the latest
    interval: int = 1  # the steps before it
    count: int = 1  # of the calls at that step
    usual_count: int = 1  # so many of them are periodic


class CallIntervals:
    """The steps at which a script has waited, evaluated or saved.

    A call is periodic if it comes after as many steps as the last one of its kind, after which training
    continued. A further call at the same step is periodic only if that one had such a call too.
    """

    def __init__(self) -> None:
        self._first_step: int | None = None
        self._histories: dict[str, _History] = {}

    def record_step(self, step: int) -> None:
        """Note that training continues after so many steps."""
        if self._first_step is None:
            self._first_step = step

    def is_periodic(self, kind: str, step: int) -> bool:
        """Return whether a call would be periodic now. Any call before the first step counts as such."""
        history = self._add_call(kind, step)
        return history is None or history.count <= history.usual_count

    def record_call(self, kind: str, step: int) -> bool:
        """Note a call, and return whether it is periodic."""
        is_periodic = self.is_periodic(kind, step)
        if (history := self._add_call(kind, step)) is not None:
            self._histories[kind] = history
        return is_periodic

    def _add_call(self, kind: str, step: int) -> _History | None:
        if self._first_step is None:
            return None
        last = self._histories.get(kind, _History(self._first_step))
        if step == last.step:
            return _History(step, last.interval, last.count + 1, last.usual_count)
        interval = step - last.step
        return _History(step, interval, 1, last.count if interval == last.interval else 0)

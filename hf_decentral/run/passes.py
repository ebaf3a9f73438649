"""Tell whether the end of a loader is the end of an epoch, when a script reads several loaders at once."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Sequence
from dataclasses import dataclass
from types import FrameType


@dataclass(eq=False)
class LoaderIteration:
    """One iteration over a DataLoader, with the ``for`` statement of the script that drives it.

    Attributes:
        loop: an identifier of the ``for`` statement that reads the loader; zipped loaders have the same one.
            None if the script calls ``next()`` itself, possibly in the middle of a step.
    """

    loop: tuple[int, int] | None

    @classmethod
    def from_caller_frame(cls, caller_frame: FrameType) -> LoaderIteration:
        """Return a record of the DataLoader iteration that the stack frame ``caller_frame`` is starting."""
        frame = caller_frame
        while frame.f_code.co_flags & inspect.CO_GENERATOR and frame.f_back is not None:  # such as tqdm's
            frame = frame.f_back
        in_loop = frame.f_code.co_code[_find_current_opcode_offset(frame)] == dis.opmap["FOR_ITER"]
        return cls((id(caller_frame), caller_frame.f_lasti) if in_loop else None)

    def ends_epoch(self, active_iterations: Sequence[LoaderIteration]) -> bool:
        """Return whether finishing this DataLoader iteration ends an epoch.

        An iteration nested in another loader's ``for`` loop does not. ``active_iterations`` lists the
        iterations in progress, oldest first.
        """
        if self.loop is None:
            return len(active_iterations) == 1
        return all(
            outer.loop in (None, self.loop) for outer in active_iterations[: active_iterations.index(self)]
        )


def _find_current_opcode_offset(frame: FrameType) -> int:
    offset = frame.f_lasti
    while frame.f_code.co_code[offset] == dis.EXTENDED_ARG:  # the jump over a long loop body
        offset += 2
    return offset

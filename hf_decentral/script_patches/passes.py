"""Tell whether the end of a loader is the end of an epoch, when a script reads several loaders at once.

Only the bytecode tells a ``zip`` of two loaders from a ``next()`` in the middle of a step. Python does not
promise its form, so the reading is checked on known loops.
"""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from types import FrameType

from hf_decentral.utils.log import warn_once


@dataclass(eq=False)
class LoaderIteration:
    """One iteration over a DataLoader, with the ``for`` statement of the script that drives it.

    Attributes:
        loop: an identifier of the ``for`` statement that reads the loader; zipped loaders have the same one.
            None if the script calls ``next()`` itself, possibly in the middle of a step.
    """

    loop: tuple[int, int] | None

    @classmethod
    def from_calling_generator(cls) -> LoaderIteration:
        """Return a record of the iteration over the generator that calls this."""
        frame = caller_frame = sys._getframe(2)
        while frame.f_code.co_flags & inspect.CO_GENERATOR and frame.f_back is not None:  # such as tqdm's
            frame = frame.f_back
        in_loop = frame.f_code.co_code[_find_current_opcode_offset(frame)] == dis.opmap.get("FOR_ITER")
        return cls((id(caller_frame), caller_frame.f_lasti) if in_loop else None)

    def ends_epoch(self, active_iterations: Sequence[LoaderIteration]) -> bool:
        """Return whether finishing this DataLoader iteration ends an epoch.

        An iteration nested in another loader's ``for`` loop does not. ``active_iterations`` lists the
        iterations in progress, oldest first.
        """
        if len(active_iterations) > 1 and not _can_recognize_loops():
            warn_once(
                f"On Python {sys.version.split()[0]} the end of an epoch over several loaders cannot be "
                "recognized. Call accelerator.wait_for_everyone() after it: that averages the replicas."
            )
            return False
        if self.loop is None:
            return len(active_iterations) == 1
        return all(
            outer.loop in (None, self.loop) for outer in active_iterations[: active_iterations.index(self)]
        )


def _can_recognize_loops() -> bool:
    def read() -> Iterator[tuple[int, int] | None]:
        yield LoaderIteration.from_calling_generator().loop

    for first, second in zip(read(), read(), strict=True):
        for inner in read():
            return None not in (first, inner) and first == second != inner and next(read()) is None
    return False


def _find_current_opcode_offset(frame: FrameType) -> int:
    offset = frame.f_lasti
    while frame.f_code.co_code[offset] == dis.EXTENDED_ARG:  # the jump over a long loop body
        offset += 2
    return offset

"""Identify a call of the script, so that processes can tell whether they make the same one."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Container


def identify_call_site(skipped_packages: Container[str] = ()) -> str:
    """Return the line numbers on the stack, outside these packages. File paths may differ between hosts."""
    frames = traceback.walk_stack(sys._getframe())
    packages = ((str(frame.f_globals.get("__name__")).partition(".")[0], line) for frame, line in frames)
    return ".".join(str(line) for package, line in packages if package not in skipped_packages)

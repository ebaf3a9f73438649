"""Show notes and warnings to the user, without repeating them on every worker."""

from __future__ import annotations

import logging
import os
import sys
from contextlib import nullcontext
from functools import cache

logger = logging.getLogger(__name__)


def print_status(line: str) -> None:
    """Print a status line for the user: through ``logging`` if INFO is enabled, and otherwise on standard
    error.
    """
    tqdm = sys.modules.get("tqdm")  # if it is not loaded, there is no progress bar to clear
    with tqdm.tqdm.external_write_mode(sys.stderr, nolock=True) if tqdm else nullcontext():
        if logger.isEnabledFor(logging.INFO) and logger.hasHandlers():
            logger.info(line)
        else:
            sys.stderr.write(f"{line}\n")


@cache
def warn_once(message: str) -> None:
    """Log a warning once per host."""
    if os.environ.get("LOCAL_RANK", "0") in ("0", "-1"):
        logger.warning(message)

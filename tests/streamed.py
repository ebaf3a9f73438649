"""Helpers for the tests of streamed gossip."""

import logging
import os
from contextlib import contextmanager
from unittest.mock import patch

from hf_decentral.sync.transport import ProcessTransport
from hf_decentral.utils.launched import LaunchInfo
from hf_decentral.utils.log import warn_once

FAST = 1e12  # bits per second
# Gives a short run on three or more machines its gain from the first step on.
skip_warm_up = patch("hf_decentral.sync.gossip.stream.outer_step._WARM_UP_PERIODS", 0)


def launched(link, workers=(1, 1)):
    """Return a context in which ``hf-decentral launch`` has started machines, and has measured their link."""
    names = [f"machine{k}" for k in range(len(workers))]
    return patch.dict(os.environ, LaunchInfo(names, list(workers), link=link).to_environment())


@contextmanager
def forbid_exact_means():
    average = ProcessTransport.average_

    def check(transport, values, *args, **kwargs):
        assert values.numel() < 100, "the weights were sent in full"
        return average(transport, values, *args, **kwargs)

    with patch.object(ProcessTransport, "average_", check):
        yield


@contextmanager
def record_warnings(level=logging.WARNING):
    """Return a context with the list of the package's warnings inside it."""
    messages = []
    handler = logging.Handler(level)
    handler.emit = lambda record: messages.append(record.getMessage())
    warn_once.cache_clear()
    (logger := logging.getLogger("hf_decentral")).addHandler(handler)
    previous_level = logger.level
    logger.setLevel(min(level, logger.getEffectiveLevel()))
    try:
        yield messages
    finally:
        logger.setLevel(previous_level)
        logger.removeHandler(handler)

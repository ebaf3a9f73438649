"""Imported by multiprocessing's fork server, which then outlives the stop signals of its job.

From Python 3.14 on, that server starts a DataLoader's processes, and they end when it ends. It still exits
with the process that started it.
"""

import os
import signal

from hf_decentral.job.checkpoint.signals import SIGNALS

_SERVER = os.getpid()
# The server takes care of SIGINT by itself.
_HANDLERS = {number: signal.getsignal(number) for number in SIGNALS if number != signal.SIGINT}


def _restore_handlers() -> None:
    """Give a child of the server the handlers that it would have had."""
    if os.getppid() == _SERVER:
        for number, handler in _HANDLERS.items():
            signal.signal(number, handler)


for _number in _HANDLERS:
    signal.signal(_number, signal.SIG_IGN)
os.register_at_fork(after_in_child=_restore_handlers)

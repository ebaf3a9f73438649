"""The thread that watches a DeadlineWaiter."""

import threading
from itertools import count

from hf_decentral.sync.transport.exchange import DeadlineWaiter


def watcher_that_frees_its_waiter(at):
    """Return the thread; it drops the last reference at a given line, as garbage collection may."""
    held, lines, previous = [], count(), threading.gettrace()

    def trace(frame, event, arg):
        if held and next(lines) >= at:
            held.clear()
        return trace

    threading.settrace(trace)
    try:
        waiters = [DeadlineWaiter(None, deadline_seconds=0.004, timed=True)]
        thread = waiters[0]._watcher
        held.append(waiters.pop())
        thread.join(30)
    finally:
        threading.settrace(previous)
    return thread


def test_the_thread_ends_wherever_its_waiter_is_collected():
    for line in range(40):
        assert not watcher_that_frees_its_waiter(line).is_alive()

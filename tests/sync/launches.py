"""Many cases in one launch, without the cost of new workers or of idle process groups."""

import gc
from contextlib import contextmanager

import torch.distributed as dist

from hf_decentral.sync.transport import ProcessTransport
from tests.processes import run

_unclaimed = {}


def _run_in_turn(rank, function, cases):
    results = []
    for case in cases:
        try:
            results.append(function(rank, *case))
        except Exception as error:
            raise RuntimeError(f"{function.__name__} failed for {case}") from error
        gc.collect()  # so that the next case destroys this one's process groups
        dist.barrier()
    return results


def run_among(cases, workers, function, *case):
    """Return ``run(workers, function, *case)``, from one launch for all ``cases`` of a parametrized test.

    Args:
        cases: tuples of arguments, or single arguments; ``case`` is one of them.
    """
    if (function, workers, repr(case)) not in _unclaimed:
        cases = [other if isinstance(other, tuple) else (other,) for other in cases]
        results = run(workers, _run_in_turn, function, cases, timeout=240)
        for other, by_rank in zip(cases, zip(*results, strict=True), strict=True):
            _unclaimed[function, workers, repr(other)] = list(by_rank)
    return _unclaimed.pop((function, workers, repr(case)))


@contextmanager
def shared_transport():
    """Yield one transport for several optimizers in turn; each must be retired before the next begins.

    Every open gloo group has a thread that polls, so a transport for each of many cases is expensive.
    """
    transport = ProcessTransport(60)
    yield transport
    dist.barrier()  # nobody closes a connection that another still reads
    transport.release()

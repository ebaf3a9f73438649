"""Finished runs with given validation losses."""

from hf_decentral.tools.experiments.results import FinishedRun, MethodRuns

DDP, ALONE = ("All-Reduce", [7.0, 6.5, 6.2]), ("one machine", [7.0, 6.4, 6.0], 1)


def method(label, losses, workers=2, topology="allreduce", **summary):
    """A method that was validated every 10 seconds."""
    lines = [{"seconds": 10.0 * k, "val_loss": loss} for k, loss in enumerate(losses, 1)]
    usual = {**lines[-1], "workers": workers, "machines": workers, "topology": topology}
    return MethodRuns([FinishedRun(label, usual | {"sent_bytes": 4e6 * (workers - 1)} | summary, lines)])

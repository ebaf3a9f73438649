"""``topology=auto`` with the setting ``cluster``: let the planner choose from saved measurements."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from pathlib import Path

from hf_decentral.errors import SettingsError
from hf_decentral.job.planner.assumed import matches_model_size
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.measured import read_cluster_file
from hf_decentral.optimizers.accum_adam import AccumAdam
from hf_decentral.sync.handlers.state import RunState
from hf_decentral.sync.transport.forwarded_ports import is_tunnelled


def read_job(path: Path, state: RunState, hosts: Sequence[int], model_bytes: int) -> Job:
    """Return a run on the cluster that a file describes.

    Raises:
        SettingsError: the file is for other workers or another model.
    """
    measured = read_cluster_file(path)
    if [*map(measured.hosts.index, measured.hosts)] != [*map(hosts.index, hosts)]:
        raise SettingsError(
            f"{path} describes {_describe_workers_per_host(measured.hosts)}, "
            f"and this run has {_describe_workers_per_host(hosts)}",
            "expected the workers and hosts of this run",
            "calibrate with this launch, or omit the cluster setting to measure the first steps "
            "(if the hosts were detected wrongly, set hosts)",
        )
    if not matches_model_size(measured, model_bytes):
        raise SettingsError(
            f"{path} describes a model of {measured.work.parameter_bytes / 1e6:,.4g} MB, and this "
            f"run trains {model_bytes / 1e6:,.4g} MB",
            "expected the model of this run: step times and bytes are those of the model that was measured",
            "measure it again with write_cluster, prepare all models in one call, or omit the "
            "cluster setting to measure the first steps",
        )
    return Job.from_profile(
        measured,
        steps=state.planned_steps,
        is_fine_tuning=state.is_fine_tuning,
        has_accumadam=all(issubclass(kind, AccumAdam) for kind in state.optimizer_types),
        is_relayed=is_tunnelled(),
    )


def _describe_workers_per_host(hosts: Sequence[int]) -> str:
    sizes = [str(len(list(group))) for _, group in groupby(hosts)]
    many = f" ({' + '.join(sizes)})" if len(sizes) > 1 else ""
    total = len(hosts)
    count = len(set(hosts))
    return f"{total} worker{'s' if total > 1 else ''} on {count} host{'s' if count > 1 else ''}{many}"

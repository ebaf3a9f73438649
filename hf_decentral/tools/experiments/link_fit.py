"""Choose the emulated link of a quick comparison for the processor that runs it.

A fixed bandwidth would show another result on each computer: on a fast processor DDP would do little but
wait, and on a slow one there would be no wait to save.
"""

from __future__ import annotations

import json
import tempfile
from dataclasses import replace
from pathlib import Path

from rich.console import Console

from hf_decentral.errors import DataError, DecentralizedError
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.job.planner.units import format_rate, parse_bit_rate
from hf_decentral.tools.bench.launch import exit_on_signals
from hf_decentral.tools.experiments.conditions import MAX_DISTURBANCE, compute_disturbance
from hf_decentral.tools.experiments.experiment import Experiment
from hf_decentral.tools.experiments.launchers import LocalLauncher
from hf_decentral.tools.experiments.locks import lock_folder
from hf_decentral.tools.experiments.results import read_run
from hf_decentral.utils.files import write_json
from hf_decentral.utils.log import warn_once

LINK_FILE = "link.json"
LINK_LOG = "link_log.txt"
_EXAMPLE_LINK = "100mbit"
# DDP's transfer as a share of a step without it. Below 1, so that DDP waits for less than half of its time
# even if none of the transfer overlaps with compute, and the processor speeds up a little.
TRANSFER_SHARE = 0.85


def fit_link(experiment: Experiment, console: Console, dry_run: bool = False) -> Experiment:
    """Return the experiment with a link on which DDP waits for a little less than half of its time.

    The output folder records that link, so that later runs compare with its earlier ones.

    Args:
        dry_run: measure and write nothing. Without a recorded link, return an example.
    """
    if dry_run:
        if not (link := _read_link(experiment)):
            note = f"# The runs will get an emulated link for this processor; {_EXAMPLE_LINK} is an example."
            console.out(note, highlight=False)
        return replace(experiment, link=link or _EXAMPLE_LINK)
    with exit_on_signals(), lock_folder(experiment.output_dir, wait=True):
        if not (link := _read_link(experiment)):
            log = experiment.output_dir / LINK_LOG
            console.out(
                f"# Timing a few steps, to fit the link to this processor; see {log}", highlight=False
            )
            link = _measure_link(experiment, log)
            write_json(experiment.output_dir / LINK_FILE, {"link": link})
    return replace(experiment, link=link)


def _read_link(experiment: Experiment) -> str | None:
    """Return the link that the output folder has recorded, if any."""
    path = experiment.output_dir / LINK_FILE
    if not path.exists():
        return None
    try:
        link = str(json.loads(path.read_text(encoding="utf-8"))["link"])
        parse_bit_rate(link)
    except (OSError, ValueError, KeyError, TypeError, DecentralizedError) as error:
        raise DataError(
            f"{str(path)!r} cannot be read ({type(error).__name__})",
            'expected the bandwidth of this folder\'s runs, as {"link": "100mbit"}',
            "give that bandwidth as --link, or choose another --output-dir",
        ) from error
    return link


def _measure_link(experiment: Experiment, log: Path) -> str:
    """Time a few steps of DDP on loopback, and return the bandwidth that fits them."""
    with tempfile.TemporaryDirectory() as folder:
        trial = replace(
            experiment,
            output_dir=Path(folder),
            variants=(ALLREDUCE,),
            flags={**experiment.flags, **experiment.size_preset.link_trial_flags},
            variant_flags={},
            seconds=None,
        )
        job = trial.list_jobs()[0]
        LocalLauncher(trial.workers, save_on_signal=False).run(trial.build_script_command(job), log)
        run = read_run(job.folder)
    if compute_disturbance(run) > MAX_DISTURBANCE:
        warn_once(
            "Other processes slowed this timing, so the link is too slow for this processor, and would "
            "overstate gossip's gain. Repeat the command on idle cores, with a new --output-dir."
        )
    bandwidth = 8 * run.get("sent_bytes") / run.get("steps") / (TRANSFER_SHARE * run.get("step_seconds"))
    return format_rate(float(f"{bandwidth:.2g}"))

"""Entry point of ``bench`` and ``calibrate``: start the workers or run as one, then report the result."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil

from hf_decentral.errors import LaunchError, SettingsError, out_of_range_error
from hf_decentral.tools.bench import launch, variants
from hf_decentral.tools.bench.launch import RESULT_FILE_VARIABLE
from hf_decentral.tools.bench.namespaces import check_namespace_requirements
from hf_decentral.tools.bench.settings import BenchmarkSettings, CalibrationSettings, WorkloadSettings
from hf_decentral.utils import files

# Modules that need torch are imported inside functions, so that --help and flag errors are instant.
_PROCESS_BYTES = 4e8  # memory of a worker that has imported torch and transformers


def main(settings: BenchmarkSettings | CalibrationSettings, argv: Sequence[str]) -> None:
    """Run the benchmark or calibration, and report its result.

    Without a launcher this starts the workers, with ``argv`` as their command-line arguments.
    """
    if isinstance(settings, CalibrationSettings):
        check_output_path(Path(settings.out))
    if "RANK" in os.environ and "WORLD_SIZE" in os.environ:
        _run_worker(settings)
        return
    with launch.exit_on_signals():
        _check_settings_and_memory(settings)
        _select_result_printer_module(settings).report_result(
            settings, launch.rerun_command_on_workers(settings, argv)
        )


def _select_result_printer_module(settings: WorkloadSettings) -> Any:
    """Return the module that prints and writes the result for these settings."""
    from hf_decentral.tools.bench import calibrate_report, report

    return calibrate_report if isinstance(settings, CalibrationSettings) else report


def _run_worker(settings: BenchmarkSettings | CalibrationSettings) -> None:
    """Run the benchmark or calibration in this worker process.

    If ``hf-decentral`` started the workers, worker 0 passes the result back in a file. Under an external
    launcher such as torchrun, it prints the result.
    """
    from hf_decentral.tools.bench import calibrate, measure

    first = os.environ["RANK"] == "0"
    file = os.environ.get(RESULT_FILE_VARIABLE)

    def save(raw: dict[str, Any]) -> None:
        if first and file is not None:
            files.write_json(Path(file), raw)
        elif first and isinstance(settings, CalibrationSettings):
            files.write_json(Path(settings.out), raw["measured"])

    if isinstance(settings, CalibrationSettings):
        raw = calibrate.run_calibration(settings, save)
    else:
        raw = measure.run_benchmark(settings)
    if file is not None:
        save(raw)
    elif first:
        _select_result_printer_module(settings).report_result(settings, raw)


def _check_settings_and_memory(settings: BenchmarkSettings | CalibrationSettings) -> None:
    """Raise for bad settings, unwritable files or too little memory, before any worker starts."""
    hosts, workers_per_host = settings.workers
    workers = hosts * workers_per_host
    if isinstance(settings, BenchmarkSettings):
        variants.parse_variants(settings.variant_names, hosts, workers_per_host)
        profile = None if settings.profile is None else f"{settings.profile}/trace.json"
        for path in filter(None, (settings.json, settings.png, profile)):
            files.check_writable(Path(path))
    settings.get_link_rates(hosts)
    if settings.slowdown_by_rank and max(settings.slowdown_by_rank) >= workers:
        expected = f"workers from 0 to {workers - 1}"
        raise out_of_range_error("--slow-worker", max(settings.slowdown_by_rank), expected, "lower it")
    if settings.link != "none":
        check_namespace_requirements()
    from hf_decentral.tools.bench.models import MEMORY_FACTOR, count_parameter_bytes

    size = count_parameter_bytes(settings)
    if isinstance(settings, BenchmarkSettings) and settings.memory and settings.shapes != "real":
        size = settings.memory_mb * 2**20
    needed = workers * (_PROCESS_BYTES + MEMORY_FACTOR * size)
    free = psutil.virtual_memory().available
    if needed > free:
        raise LaunchError(
            f"{workers} workers need about {needed / 1e9:.1f} GB of memory, and {free / 1e9:.1f} GB are free",
            "expected memory for a process, a model, its gradients and Adam's moments per worker",
            "start fewer workers, take a smaller --model or fewer --parameter-bytes, or free some memory",
        )


def check_output_path(path: Path) -> None:
    """Check early that the result file can be written; only worker 0's host checks."""
    if os.environ.get("GROUP_RANK", os.environ.get("NODE_RANK", "0")) != "0":
        return
    if not path.parent.is_dir():
        raise SettingsError(
            f"--out {path} was given, and there is no folder {str(path.parent)!r}",
            "expected a file in a folder that exists",
            "make the folder, or name another file",
        )
    files.check_writable(path)

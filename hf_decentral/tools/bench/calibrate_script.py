"""``calibrate -- script.py``: run a script with ``write_cluster`` and stop it once it is measured.

    python -m hf_decentral.tools.bench.calibrate_script FOLDER CLUSTER_FILE SCRIPT ARGS...

CLUSTER_FILE is thrown away with the sandbox, so FOLDER gets a copy, ``cluster.json``.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

from accelerate import Accelerator
from torch.optim.optimizer import register_optimizer_step_post_hook

from hf_decentral import script_patches
from hf_decentral.errors import LaunchError, exit_without_traceback
from hf_decentral.features.auto.first_steps import TRIAL_STEPS
from hf_decentral.job.config.strategy import AUTO
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.tools.bench.harmless import make_script_harmless


class _MeasurementFinished(BaseException):
    """Ends the user's script once it is measured; not an Exception, so that the script does not catch it."""


def _run_script_until_measured(argv: Sequence[str], cluster_file: Path) -> None:
    plugins: list[DecentralizedPlugin] = []
    attach = DecentralizedPlugin.attach

    def attach_measuring(
        plugin: DecentralizedPlugin, accelerator: Accelerator, *args: Any, **kwargs: Any
    ) -> DecentralizedPlugin:
        plugin._configure_calibration_run(str(cluster_file))
        plugins.append(attach(plugin, accelerator, *args, **kwargs))
        return plugin

    def stop_when_measured(*_: Any) -> None:
        if not plugins:
            raise LaunchError(
                "the script trains without Accelerate or the Trainer",
                "expected one of them, through which its steps are timed without communication",
                "calibrate with a --model of similar size, or with --step-seconds and --parameter-bytes",
            )
        if any(plugin.topology != AUTO for plugin in plugins):
            raise _MeasurementFinished

    with (
        patch.dict(os.environ, DECENTRAL_TOPOLOGY=AUTO),  # so that `run` attaches a plugin to a stock loop
        patch.object(DecentralizedPlugin, "attach", attach_measuring),
        register_optimizer_step_post_hook(stop_when_measured),
        suppress(_MeasurementFinished),
    ):
        try:
            script_patches.main(argv)
        except SystemExit as end:
            if end.code:
                raise


def _get_mtime(path: Path) -> int | None:
    return path.stat().st_mtime_ns if path.exists() else None


def main() -> None:
    """Measure the script that the command line names. Collective."""
    folder = Path(sys.argv[1])
    cluster_file = Path(sys.argv[2]).absolute()  # the script may change the directory
    before = _get_mtime(cluster_file)
    make_script_harmless(folder / "output")
    _run_script_until_measured(sys.argv[3:], cluster_file)
    if os.environ["RANK"] != "0":
        return
    if _get_mtime(cluster_file) == before:
        raise LaunchError(
            f"the script ended and {cluster_file} was not written",
            f"expected a run of at least {TRIAL_STEPS} optimizer steps",
            "let it train for more steps",
        )
    shutil.copyfile(cluster_file, folder / "cluster.json")


if __name__ == "__main__":
    with exit_without_traceback():
        main()

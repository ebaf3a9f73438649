"""``calibrate -- script.py``: run a script with ``write_cluster`` and stop it once it is measured."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

from accelerate import Accelerator
from torch.optim.optimizer import register_optimizer_step_post_hook

from hf_decentral import script_patches
from hf_decentral.errors import LaunchError
from hf_decentral.features.auto.first_steps import TRIAL_STEPS
from hf_decentral.job.config.strategy import AUTO
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.tools.bench.harmless import skip_states
from hf_decentral.trainer.checkpoints.write.triggers import SaveTriggers
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.method_wrappers import (
    TrainerLayer,
    install_wrappers,
    wraps_method,
)


class _MeasurementFinished(BaseException):
    """Ends the user's script once it is measured; not an Exception, so that the script does not catch it."""


@wraps_method(TrainerLayer.CALIBRATION, "_save_checkpoint")
def _skip_checkpoint_saving(*args: Any, **kwargs: Any) -> None:
    """Do nothing instead of saving: a measurement must not overwrite a real run's checkpoints."""


def _run_script_until_measured(argv: Sequence[str], cluster_file: Path) -> None:
    plugins: list[DecentralizedPlugin] = []
    attach = DecentralizedPlugin.attach
    init_save_triggers = SaveTriggers.__init__

    def attach_measuring(
        plugin: DecentralizedPlugin, accelerator: Accelerator, *args: Any, **kwargs: Any
    ) -> DecentralizedPlugin:
        plugin._configure_calibration_run(str(cluster_file))
        plugins.append(attach(plugin, accelerator, *args, **kwargs))
        install_wrappers(accelerator, skip_states)
        return plugin

    def init_without_saving(save_triggers: SaveTriggers, trainer: PluginTrainer, *args: Any) -> None:
        init_save_triggers(save_triggers, trainer, *args)
        install_wrappers(trainer, _skip_checkpoint_saving)  # a subclass's may write by itself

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
        # A measurement neither resumes nor saves.
        patch.dict(os.environ, HF_DECENTRAL_RESUME=""),
        patch("hf_decentral.trainer.checkpoints.write.writer.check_disk_space"),
        patch.object(DecentralizedPlugin, "attach", attach_measuring),
        patch.multiple(SaveTriggers, __init__=init_without_saving, save=_skip_checkpoint_saving),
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


def calibrate_with_training_script(argv: Sequence[str], cluster_file: Path) -> None:
    """Run a training script until its step times and links are measured, and write the cluster file.
    Collective.
    """
    cluster_file = cluster_file.absolute()  # the script may change the directory
    before = _get_mtime(cluster_file)
    _run_script_until_measured(argv, cluster_file)
    if os.environ["RANK"] == "0" and _get_mtime(cluster_file) == before:
        raise LaunchError(
            f"the script ended and {cluster_file} was not written",
            f"expected a new run of at least {TRIAL_STEPS} optimizer steps",
            "let it train for more steps, and do not resume from a checkpoint",
        )

"""A run whose checkpoints Accelerate numbers."""

from __future__ import annotations

from pathlib import Path

from accelerate.utils import ProjectConfiguration

from tests.plugin.loops import Run


def make_numbered_run(folder: Path) -> Run:
    return Run("ring", project_config=ProjectConfiguration(str(folder), automatic_checkpoint_naming=True))

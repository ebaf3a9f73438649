"""Choose the seed of Python's ``random`` for a launch under ``same_batch``.

Scripts draw the names of their folders from it. So a new run gets a new seed, and a resume gets that of its
checkpoint. Where only the script knows that it resumes, ``features/same_batch/single_gpu/resuming.py``
corrects the choice.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping
from pathlib import Path

from hf_decentral.job.checkpoint.launcher_files import RESUME_VARIABLE
from hf_decentral.job.checkpoint.position import read_position
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.sync.upload.inputs import find_checkpoints_to_resume, read_time_of_save
from hf_decentral.utils.launched import RANDOM_SEED_VARIABLE


def choose_random_seed(options: LaunchOptions, settings: Mapping[str, str]) -> str:
    """Return the seed for all machines, or an empty string if ``script_seed`` is to serve."""
    if "same_batch" not in settings:
        return ""
    if RANDOM_SEED_VARIABLE in os.environ:  # a machine that does not train has chosen
        return os.environ[RANDOM_SEED_VARIABLE]
    is_resume = bool(os.environ.get(RESUME_VARIABLE))
    is_fixed = "script_seed" in settings or os.environ.get("PYTHONHASHSEED", "").isdecimal()
    # Checkpoints right inside --output_dir show that its name is not drawn, and the script may resume them.
    may_resume = is_resume or (options.output_dir and not is_fixed)
    if may_resume and (found := find_checkpoints_to_resume(options).paths):
        return read_position(max(map(Path, found), key=read_time_of_save)).random_seed
    return "" if is_resume or is_fixed else str(secrets.randbits(32))

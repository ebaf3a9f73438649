"""Apply the parts of this package to one run of a script."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from hf_decentral.features.same_batch.single_gpu.files import FilePatches
from hf_decentral.features.same_batch.single_gpu.gpus import choose_gpu
from hf_decentral.features.same_batch.single_gpu.journal import find_shared_folder
from hf_decentral.features.same_batch.single_gpu.resuming import ResumedDraws
from hf_decentral.features.same_batch.single_gpu.role import WorkerRole
from hf_decentral.features.same_batch.single_gpu.seeds import seed_generators
from hf_decentral.features.same_batch.single_gpu.services import HubPatches, explain_missing_token
from hf_decentral.job.config.settings import parse_setting
from hf_decentral.script_patches.deferred import call_when_imports_settle
from hf_decentral.script_patches.flags import read_launch_settings
from hf_decentral.utils.launched import RANDOM_SEED_VARIABLE
from hf_decentral.utils.log import PREFIX, print_status


class SingleGpuPatches:
    """The patches under ``same_batch``. Create it before the script's first line; it imports no library."""

    def __init__(self, seed: int, options: Mapping[str, str]) -> None:
        self.role = WorkerRole(parse_setting("slot", read_launch_settings(options).get("slot")) or 0)
        seed_generators(seed)
        self._draws = ResumedDraws()
        if self.role.is_first:
            message = f"{PREFIX} What the script does not seed is drawn from script_seed={seed}"
            if os.environ.get(RANDOM_SEED_VARIABLE):
                message += ", except that `random` has this run's seed"
            print_status(f"{message}.")
        else:
            os.environ.setdefault("WANDB_MODE", "disabled")  # wandb.init() then records nothing
        folder = find_shared_folder()
        self._files = FilePatches(self.role, folder) if folder else None
        choose_gpu(self.role)

    def patch_libraries(self) -> None:
        """Patch torch, transformers and the Hub's client, each when the script imports it."""
        if self._files:
            call_when_imports_settle("torch", self._files.watch_collectives)
        call_when_imports_settle("transformers.trainer", self._watch_trainers)
        HubPatches(may_upload=lambda: self.role.is_first)

    def _watch_trainers(self) -> None:
        self.role.watch_trainers()
        self._draws.watch_resumes()
        if self._files:
            self._files.watch_trainers()


@contextmanager
def adapt_single_gpu_script(seed: int, options: Mapping[str, str]) -> Iterator[SingleGpuPatches]:
    """Yield the patches for the script that runs in this context, and judge its errors."""
    patches = SingleGpuPatches(seed, options)
    try:
        yield patches
    except Exception as error:
        if not patches.role.excuse(error):
            explain_missing_token(error)
            raise

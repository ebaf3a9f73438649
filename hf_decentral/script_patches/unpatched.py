"""Keep a process that runs as written from ignoring ``HF_DECENTRAL_RESUME``.

The start-up hook restarts a script in which it finds a Trainer. It cannot see one inside an installed
package, and a loop needs no restart. So it calls this module when such a process imports a training library.
"""

from __future__ import annotations

import sys
from typing import Any

from hf_decentral.errors import CheckpointError
from hf_decentral.script_patches.deferred import call_after_import
from hf_decentral.script_patches.methods import Method, replace_method


def guard_resume_request() -> None:
    """Make each Accelerator and stock Trainer of this process check that the request is honoured."""
    call_after_import("accelerate.accelerator", _guard_accelerators)
    call_after_import("transformers.trainer", _guard_trainers)


def _guard_accelerators() -> None:
    def init_and_guard(original: Method, accelerator: Any, *args: Any, **kwargs: Any) -> None:
        from hf_decentral.job.checkpoint.request import LoopResumeGuard

        original(accelerator, *args, **kwargs)
        LoopResumeGuard(accelerator).install()

    replace_method(sys.modules["accelerate.accelerator"].Accelerator, "__init__", init_and_guard)


def _guard_trainers() -> None:
    replace_method(sys.modules["transformers.trainer"].Trainer, "train", _check_request_and_train)


def _check_request_and_train(
    original: Method, trainer: Any, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any
) -> Any:
    from hf_decentral.job.checkpoint import request as requests
    from hf_decentral.job.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
    from hf_decentral.job.checkpoint.launcher_files import RESUME_VARIABLE
    from hf_decentral.job.checkpoint.skipped import holds_saved_work

    request = requests.get_open_request()
    saved = CheckpointDir(trainer.args.output_dir, TRAINER_PREFIX).list_all_checkpoints().values()
    if not request:
        is_honoured = True
    elif resume_from_checkpoint:
        is_honoured = requests.is_requested_checkpoint(request, str(resume_from_checkpoint))
    else:
        is_honoured = request in requests.RESUME_LATEST and not any(map(holds_saved_work, saved))
    if not is_honoured:
        raise CheckpointError(
            f"{RESUME_VARIABLE} is {request!r}, but this program's Trainer would not resume from that",
            "the variable reaches a Trainer that the script, or a module in its folder, imports",
            "put `-m hf_decentral.run` before the script's name; or, to start a new run, unset the variable",
        )
    requests.mark_request_served()
    return original(trainer, resume_from_checkpoint, *args, **kwargs)

"""Give a script that resumes by itself the draws of the launch that saved its checkpoint.

Such a script names its checkpoint only in ``train()``, when it may have drawn its data from ``random`` with
this launch's seed. Then all workers start it again, once.
"""

from __future__ import annotations

import os
import random
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hf_decentral.hook.command import parse_python_command
from hf_decentral.script_patches.methods import Method, replace_function
from hf_decentral.utils.launched import RANDOM_SEED_VARIABLE, RESTARTED_VARIABLE
from hf_decentral.utils.log import PREFIX, print_status, warn_once

if TYPE_CHECKING:
    from hf_decentral.trainer.checkpoints.read.train_calls import TrainCall

_DELIVERY_SECONDS = 1.0  # for the last message to reach all workers before its connection closes


class ResumedDraws:
    """Notes whether the script draws from the launch's seed. Create it once ``random`` is seeded."""

    def __init__(self) -> None:
        self._environment = dict(os.environ)
        self._command = _find_command()
        self._folder = os.getcwd()
        self._seeded_state: object = random.getstate()
        self._has_drawn = False
        replace_function(random, "seed", self._seed_random)

    def _seed_random(self, original: Method, *args: Any, **kwargs: Any) -> None:
        """Look at the state before the script or the Trainer first replaces it."""
        if self._seeded_state is not None:
            self._has_drawn = random.getstate() != self._seeded_state
            self._seeded_state = None
        original(*args, **kwargs)

    def watch_resumes(self) -> None:
        """Follow the script's calls of ``train()``. This imports transformers."""
        from hf_decentral.trainer.checkpoints.read.loader import resume_observers

        resume_observers.append(self._compare_seeds)

    def _compare_seeds(self, call: TrainCall, gather: Callable[[Any], list[Any]]) -> None:
        """Start the script again if its checkpoint comes from other draws. Collective."""
        from hf_decentral.job.checkpoint.position import read_position

        views = gather((read_position(Path(str(call.checkpoint))).random_seed, self._has_drawn))
        saved_seed = max(seed for seed, _ in views)
        if saved_seed == call.position.random_seed or not any(has_drawn for _, has_drawn in views):
            return
        if call.number > 1 or RESTARTED_VARIABLE in os.environ:  # a restart would repeat a training
            warn_once(
                f"{call.checkpoint} was saved by a launch that drew other numbers from `random`. If the "
                "script splits its data with those, put HF_DECENTRAL_RESUME=auto before the command."
            )
            return
        if os.environ.get("RANK", "0") == "0":
            print_status(
                f"{PREFIX} The script starts again, so that `random` draws what it drew for "
                f"{call.checkpoint}. To save that time, put HF_DECENTRAL_RESUME=auto before the command."
            )
        sys.stdout.flush()
        sys.stderr.flush()
        time.sleep(_DELIVERY_SECONDS)
        os.chdir(self._folder)
        environment = self._environment | {RANDOM_SEED_VARIABLE: saved_seed, RESTARTED_VARIABLE: "1"}
        os.execve(sys.executable, self._command, environment)


def _find_command() -> list[str]:
    """Return the words that start this process again. Call it before the script replaces ``sys.argv``."""
    command = parse_python_command(sys.orig_argv[1:])
    module = getattr(sys.modules["__main__"], "__spec__", None)
    program = ["-m", module.name.removesuffix(".__main__")] if module else sys.argv[:1]
    return [sys.executable, *(command.flags if command else ()), *program, *sys.argv[1:]]

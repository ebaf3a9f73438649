"""Seed everything that a script may draw from, before its first line.

The seed is fixed, since a script splits its data before it says which checkpoint it resumes. Only ``random``,
from which scripts draw the names of their folders, gets a new one from the launcher.
"""

from __future__ import annotations

import os
import random
import sys
import threading
from collections.abc import Sequence
from typing import Any

from hf_decentral.hook.command import parse_python_command
from hf_decentral.job.config.script_seed import HASH_SEED
from hf_decentral.script_patches.deferred import call_after_import
from hf_decentral.script_patches.methods import Method, replace_function
from hf_decentral.utils.launched import RANDOM_SEED_VARIABLE
from hf_decentral.utils.log import warn_once


def restart_with_hash_seed(seed: int, words: Sequence[str]) -> None:
    """Restart ``hf_decentral.run`` with these arguments, unless the interpreter began with this hash seed."""
    if sys.flags.ignore_environment:
        warn_once(f"python -E and -I ignore {HASH_SEED}, so the order of a set differs between the workers.")
    elif os.environ.get(HASH_SEED) != str(seed) and (command := parse_python_command(sys.orig_argv[1:])):
        os.environ[HASH_SEED] = str(seed)
        os.execv(sys.executable, [sys.executable, *command.flags, "-m", "hf_decentral.run", *words])


def seed_generators(seed: int) -> None:
    """Seed Python, NumPy and torch, each before the script can. So a seed of the script wins."""
    random.seed(int(os.environ.get(RANDOM_SEED_VARIABLE) or seed))
    call_after_import("numpy.random", lambda: _seed_numpy(seed))
    call_after_import("torch", lambda: sys.modules["torch"].manual_seed(seed))


def _seed_numpy(seed: int) -> None:
    """Seed the global generator, and each ``default_rng()``, with which datasets shuffles a stream."""
    module = sys.modules["numpy.random"]
    module.seed(seed)
    sequence = module.SeedSequence(seed)
    caller = (os.getpid(), threading.get_ident())

    def default_rng(original: Method, seed: Any = None) -> Any:
        # A loader's forks would repeat their augmentations in every epoch, and threads have no fixed order.
        if seed is None and (os.getpid(), threading.get_ident()) == caller:
            (seed,) = sequence.spawn(1)
        return original(seed)

    replace_function(module, "default_rng", default_rng)

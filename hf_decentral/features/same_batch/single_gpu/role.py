"""Know which worker is the first, whose results count, and whether the script still needs the others."""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import Any

from hf_decentral.errors import DecentralizedError
from hf_decentral.script_patches.methods import Method, replace_method
from hf_decentral.utils.log import PREFIX, print_status


class WorkerRole:
    """This worker's part in a script that all workers run."""

    def __init__(self, slot: int) -> None:
        self._is_first_launch = slot == 0
        self._running: Any = None  # the Trainer, during train()
        self._has_trained = False
        self.around_training: list[Callable[[Any], AbstractContextManager[None]]] = []  # given the Trainer

    @property
    def is_first(self) -> bool:
        """Whether this is worker 0; under ``--elastic``, that of the first machine that is alive."""
        return self._update_first_launch() and os.environ.get("RANK", "0") in ("0", "-1")

    @property
    def is_training(self) -> bool:
        """Whether the script is inside ``train()``."""
        return self._running is not None

    def _update_first_launch(self) -> bool:
        if self.is_training:
            self._is_first_launch = self._running.plugin.handler.writes_final_outputs
        return self._is_first_launch

    def watch_trainers(self) -> None:
        """Follow the script's Trainers. This imports transformers."""
        from hf_decentral.trainer.trainers import DecentralizedTrainerMixin

        replace_method(DecentralizedTrainerMixin, "train", self._train)

    def _train(self, original: Method, trainer: Any, *args: Any, **kwargs: Any) -> Any:
        outer = self._running
        self._running = trainer
        self._has_trained = False
        try:
            with ExitStack() as stack:
                for make_context in self.around_training:
                    stack.enter_context(make_context(trainer))
                result = original(trainer, *args, **kwargs)
            self._update_first_launch()
        finally:
            self._running = outer
        self._has_trained = outer is None
        return result

    def excuse(self, error: Exception) -> bool:
        """Return whether the run can succeed despite an error that has ended the script; if so, show it.

        After training, another worker only repeats the first one's lines, without its files and logins. If
        the first does need it again, the closed connection fails the run.
        """
        if self.is_first or not self._has_trained or isinstance(error, DecentralizedError):
            return False
        traceback.print_exception(error)
        print_status(
            f"{PREFIX} This {type(error).__name__} has ended a worker after train(). The first worker runs "
            "the same lines, and decides whether the run succeeds."
        )
        return True

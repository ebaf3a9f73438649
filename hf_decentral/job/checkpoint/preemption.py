"""Stop all workers at the same step after one of them has received SIGTERM or Ctrl-C.

Steps do not communicate for this. A thread of each process polls one key of the launcher's store. After a
signal, every thread appends the next step that its process can stop at, and the process waits there until all
have answered. The highest step wins, because gossiping workers may be several steps apart.
"""

from __future__ import annotations

import atexit
import json
import os
import shlex
import signal
import threading
import time
import uuid
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, NoReturn

import torch.distributed as dist
from accelerate import Accelerator

from hf_decentral.errors import CheckpointError, PeerLost
from hf_decentral.job.checkpoint.launcher_files import CALL_VARIABLE, RESUME_VARIABLE
from hf_decentral.job.checkpoint.signals import DeferredSignalHandler, shield_loader_workers_from_signals
from hf_decentral.sync.gossip import last_round, stopping
from hf_decentral.sync.transport import messages
from hf_decentral.sync.transport.lost import summarize_distributed_error
from hf_decentral.utils.launched import SAVED_VARIABLE, get_shutdown_timeout, is_under_our_launcher
from hf_decentral.utils.log import join_lines, print_status
from hf_decentral.utils.patching import AcceleratorLayer, install_wrappers, wraps_method

_POLL_SECONDS = 0.25
# The ranks' threads answer even during a long step. The wait stays below torchrun's 30 s until it kills.
_ANSWER_SECONDS = 20.0
# After a signal, an exchange is aborted only if a step has waited this long for it.
_WAIT_SECONDS = 1.0
# A process that has left its training loop proposes this in place of a step.
_NO_STEP = -1


class Preempted(SystemExit):
    """Raised to exit once a stop signal's checkpoint is saved. The status is 128 plus the signal number."""


class PreemptedByKeyboardInterrupt(Preempted, KeyboardInterrupt):
    """Training was saved and stopped by Ctrl-C; ``except KeyboardInterrupt`` catches this too."""


def _report_stop(cause: str, folder: object, train_call: int) -> None:
    """Say on this node that the run has stopped and saved, and how to resume it."""
    saved = f"Stopped by {cause}, and saved {folder or 'a checkpoint'}."
    if is_under_our_launcher():  # The launcher prints the whole command, and no traceback.
        if os.environ.get("RANK", "0") == "0":
            print_status(saved)
        return

    if train_call:
        variables = f"{RESUME_VARIABLE}={shlex.quote(str(folder))}"
        if train_call > 1:
            variables += f" {CALL_VARIABLE}={train_call}"
    else:
        variables = f"{RESUME_VARIABLE}=auto"
    lines = [saved, f"To resume, repeat the command on every node with {variables} before it."]
    if not train_call:
        lines.append("The script must pass that checkpoint to accelerator.load_state().")
    print_status(join_lines(*lines))

    # torchrun and accelerate launch end with a report of the workers' status, which quotes this file.
    error_file = os.environ.get("TORCHELASTIC_ERROR_FILE")
    if error_file:
        details = {"py_callstack": "\n".join(["This is no failure.", *lines]), "timestamp": int(time.time())}
        with suppress(OSError):
            Path(error_file).write_text(json.dumps({"message": {"message": saved, "extraInfo": details}}))


class StopSignalCoordinator:
    """Watches for stop signals, and agrees with all ranks on the last step. Creating it is collective.

    Args:
        override: signals to handle even if the script has a handler for them.
    """

    _active_instance: ClassVar[StopSignalCoordinator | None] = None
    _deferred_signal: ClassVar[int] = 0

    def __init__(self, override: Collection[int] = ()) -> None:
        # An earlier loop without end_training() still holds the handlers.
        if StopSignalCoordinator._active_instance is not None:
            StopSignalCoordinator._active_instance.close()

        # The key is unique, since the store may outlive a restart of the workers.
        tokens = messages.gather_if_distributed(uuid.uuid4().hex)
        self._key = f"hf_decentral/stop/{tokens[0]}"
        self._world_size = len(tokens)
        self._rank = dist.get_rank() if self._world_size > 1 else 0
        self._lock = threading.Lock()
        self._wake_thread = threading.Event()
        self._stop_step_decided = threading.Event()
        self._stopping = threading.Event()
        self._step = 0
        self._stop_step = _NO_STEP
        self._has_proposed_step = False
        self.closed = False
        # The source is the rank that got the signal, and the signal's number.
        self._signal_source: tuple[int, int] | None = None
        self._problem = "the launcher's store does not answer"
        self._missing_ranks: tuple[int, ...] = ()
        self._thread: threading.Thread | None = None

        self.signals = DeferredSignalHandler(override)
        self.signals.received = self.signals.received or StopSignalCoordinator._deferred_signal
        StopSignalCoordinator._deferred_signal = 0
        if self._world_size > 1:
            store = dist.distributed_c10d._get_default_store()
            self._thread = threading.Thread(
                target=self._coordinate_stop, args=(store,), name="preemption", daemon=True
            )
            self._thread.start()
        StopSignalCoordinator._active_instance = self
        stopping.set_stop_signal_callback(lambda: self._has_proposed_step or bool(self.signals.received))
        atexit.register(self.close)

    def should_stop(self) -> bool:
        """Return whether to stop now. Call it once after every step; all ranks get True at the same call.

        Raises:
            PeerLost: there was a signal, and a process did not answer.
        """
        with self._lock:
            if self.closed or not (self._has_proposed_step or self.signals.received):
                self._step += 1
                return False
        if self._thread is None:
            self._signal_source = (0, self.signals.received)
            return True
        self._wake_thread.set()
        if not self._stop_step_decided.wait(_ANSWER_SECONDS + 5) or self._problem:
            error = PeerLost(
                f"no checkpoint could be saved after a signal: {self._problem}",
                "all workers agree on a step and save together",
                "resume from the last checkpoint",
                self._missing_ranks,
                -1,
            )
            # The launcher must report this as a failure, not as an orderly stop.
            error.is_consequence = False
            raise error
        self._step += 1
        return self._step == self._stop_step

    def save_and_exit(self, save: Callable[[], object], train_call: int = 0) -> NoReturn:
        """Save a checkpoint by calling ``save``, then raise :class:`Preempted`. Collective.

        Args:
            save: if it returns the checkpoint's folder, the message on each node names that.
            train_call: which of the script's calls of ``train()`` is stopped, from 1; 0 for a loop.
        """
        rank, number = self._signal_source or (self._rank, signal.SIGTERM)
        self._stopping.set()
        try:
            last_round.agree_on_pending_exchanges(messages.gather_if_distributed)
            with stopping.saving_final_checkpoint():
                folder = save()
            if os.environ.get("LOCAL_RANK", "0") in ("0", "-1"):
                _report_stop(f"{signal.Signals(number).name} on worker {rank}", folder, train_call)
            # All ranks wait here, since a launcher ends the other processes as soon as one exits.
            messages.gather_if_distributed(None)
            marker = os.environ.get(SAVED_VARIABLE)
            if marker:
                # Without the marker, the launcher reports the stop as unsaved.
                with suppress(OSError):
                    Path(marker).touch()
        finally:
            self.close()
        error_class = PreemptedByKeyboardInterrupt if number == signal.SIGINT else Preempted
        raise error_class(128 + number)

    def defer_signal_to_next_training(self) -> None:
        """Keep a stop signal that arrived as training ended, so that the next training stops after a step."""
        StopSignalCoordinator._deferred_signal = self.signals.received

    def close(self) -> None:
        """Restore the signal handlers and end the threads."""
        if self.closed:
            return
        self.closed = True
        stopping.set_stop_signal_callback(None)
        atexit.unregister(self.close)
        self.signals.close()
        if self._thread is not None:
            self._wake_thread.set()
            self._stopping.set()
            self._thread.join(_ANSWER_SECONDS)

    def _coordinate_stop(self, store: Any) -> None:
        """Agree with all ranks on the step to stop at, then abort communication that delays it too long."""
        self._agree_on_stop_step(store)
        # A step may still wait for a third of the time that the launcher grants before it kills the process.
        if self._stop_step != _NO_STEP and not self._stopping.wait(get_shutdown_timeout() / 3):
            while not self._stopping.wait(_POLL_SECONDS):
                last_round.abort_slow_exchanges(_WAIT_SECONDS)

    def _agree_on_stop_step(self, store: Any) -> None:
        """Wait for a stop signal on any rank, then agree through ``store`` on the step to stop at."""
        try:
            while not (self.closed or self.signals.received or store.check([self._key])):
                self._wake_thread.wait(_POLL_SECONDS)
            if not (self.closed or self.signals.received) and self._choose_stop_step(store.get(self._key)):
                # Another process has finished its training, and the store may end with that process.
                return
            with self._lock:
                self._has_proposed_step = True
                step = _NO_STEP if self.closed else self._step + 1
            store.append(self._key, f"{self._rank},{step},{self.signals.received:d} ")
            deadline = time.monotonic() + _ANSWER_SECONDS
            while (
                not self.closed
                and not self._choose_stop_step(store.get(self._key))
                and time.monotonic() < deadline
            ):
                time.sleep(_POLL_SECONDS / 5)
        # The error matters only after a signal, since training itself does not need the store.
        except RuntimeError as error:
            self._problem = f"the launcher's store is gone ({summarize_distributed_error(error)})"
        finally:
            self._stop_step_decided.set()

    def _choose_stop_step(self, rank_reports: bytes) -> bool:
        """Choose the highest step that any rank reported as the step at which all stop.

        Returns False, without choosing, while a rank's report is missing.
        """
        answers = [tuple(map(int, answer.split(b","))) for answer in rank_reports.split()]
        steps = {rank: step for rank, step, _ in answers}
        if _NO_STEP not in steps.values():
            self._missing_ranks = tuple(rank for rank in range(self._world_size) if rank not in steps)
            if self._missing_ranks:
                self._problem = f"no answer from worker {', '.join(map(str, self._missing_ranks))}"
                return False
            self._stop_step = max(steps.values())
            self._signal_source = next((rank, number) for rank, _, number in answers if number)
        self._problem = ""
        return True


class AccelerateLoopSignalHandler:
    """Handles stop signals in an Accelerate loop, from the first check until ``end_training()``."""

    def __init__(self, accelerator: Accelerator) -> None:
        self._accelerator = accelerator
        self._active: StopSignalCoordinator | None = None
        # This cannot wait for the first check, since the loader's workers start before it.
        shield_loader_workers_from_signals()

    def exit_if_preempted(self, save: str | os.PathLike[str] | Callable[[], object] | None) -> None:
        """Save a checkpoint and exit if a stop signal arrived; implements ``plugin.exit_if_preempted``."""
        accelerator = self._accelerator
        automatic = save is None and accelerator.project_configuration.automatic_checkpoint_naming
        if not (automatic or callable(save) or isinstance(save, str | os.PathLike)):
            raise CheckpointError(
                f"exit_if_preempted() was given {save!r}",
                "expected a folder, a function that saves, or automatic_checkpoint_naming",
                "call plugin.exit_if_preempted(folder)",
            )
        if self._active is None or self._active.closed:
            self._active = StopSignalCoordinator()
            install_wrappers(accelerator, self._close_and_end_training)
        # A stop waits for the end of gradient accumulation, since a checkpoint holds no gradients.
        if accelerator.sync_gradients and self._active.should_stop():
            self._active.save_and_exit(self.make_save_function(save))

    def make_save_function(
        self, save: str | os.PathLike[str] | Callable[[], object] | None
    ) -> Callable[[], object]:
        """Return a function that saves a checkpoint, given either such a function or a folder to save to."""
        return save if callable(save) else partial(self._accelerator.save_state, save)

    @wraps_method(AcceleratorLayer.SIGNALS, "end_training")
    def _close_and_end_training(self, original_end_training: Callable[[], None]) -> None:
        if self._active is not None:
            self._active.close()
        original_end_training()

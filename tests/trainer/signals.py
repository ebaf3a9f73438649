"""Callbacks that signal a run at a given step."""

import multiprocessing
import signal
import subprocess

from transformers import TrainerCallback


class Signal(TrainerCallback):
    """Signals every worker and its loader processes, in a step or in the evaluation after it."""

    decides_alike = True

    def __init__(self, step, evaluating=False):
        self.step, self.evaluating = step, evaluating

    def on_step_end(self, args, state, control, **kwargs):
        if not self.evaluating:
            self.send(args, state)

    def on_prediction_step(self, args, state, control, **kwargs):
        self.send(args, state)

    def send(self, args, state):
        if state.global_step != self.step:
            return
        if args.dataloader_num_workers:
            loaders = [str(child.pid) for child in multiprocessing.active_children()]
            assert loaders
            # From another process, as a scheduler sends it: loaders obey their parent.
            subprocess.run(["sh", "-c", 'kill -TERM "$@"', "sh", *loaders], check=True)
        signal.raise_signal(signal.SIGTERM)


class Steps(TrainerCallback):
    def __init__(self, stop):
        self.stop, self.taken = stop, []

    def on_step_end(self, args, state, control, **kwargs):
        self.taken.append(state.global_step)
        if state.global_step == self.stop:
            signal.raise_signal(signal.SIGTERM)


class SignalAt(TrainerCallback):
    decides_alike = True

    def __init__(self, step, number=signal.SIGTERM):
        self.step, self.number = step, number

    def on_pre_optimizer_step(self, args, state, control, **kwargs):
        if state.global_step + 1 == self.step and args.process_index == args.world_size - 1:
            signal.raise_signal(self.number)

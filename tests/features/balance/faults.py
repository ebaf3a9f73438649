"""A callback that kills a worker of an elastic run and lets it return."""

import os
import signal

from transformers import TrainerCallback

from hf_decentral.features.elastic.quorum import list_hosts_ready_to_join
from tests.launch.rig import wait_until


def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)


class Faults(TrainerCallback):
    """Kills slot 1 in the middle of its third step, and lets it return before the sixth."""

    def __init__(self, rank, store):
        self.rank, self.store, self.trainer = rank, store, None

    def on_step_begin(self, args, state, control, model, **kwargs):
        if self.rank == 1 and state.global_step == 2:
            next(model.parameters()).register_hook(die)

    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == 5:
            self.store.set("may return", "")
            membership = self.trainer.plugin.elastic._membership
            with membership.extend_stall_deadline():
                wait_until(lambda: list_hosts_ready_to_join(membership._monitor.hosts))

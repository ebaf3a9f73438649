"""Notice that a script has changed the model after ``train()``, as by copying a moving average into it."""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import torch.distributed as dist
from torch import Tensor, nn

from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.sync.handlers.skipped_steps import GRACE_SECONDS
from hf_decentral.sync.replicas.call_site import identify_call_site
from hf_decentral.sync.replicas.local_tensors import is_worker_local
from hf_decentral.sync.replicas.rendezvous import CallRendezvous
from hf_decentral.utils.log import warn_once

_record_numbers = count()


class FinalWeights:
    """A record of the weights that all workers hold alike after a gossip training. All workers create it."""

    def __init__(self, plugin: DecentralizedPlugin, model: nn.Module) -> None:
        self._plugin = plugin
        self._checksums = _compute_checksums(model)
        self._versions = _list_versions(model)
        self._name = f"final weights {next(_record_numbers)}"
        self._rendezvous: CallRendezvous | None = None

    def record(self, model: nn.Module) -> None:
        """Record new weights that all workers hold alike."""
        self._checksums = _compute_checksums(model)
        self.allow_lone_calls(model)

    def allow_lone_calls(self, model: nn.Module) -> None:
        """Let one worker evaluate or save alone despite the writes so far, which only it may have made."""
        self._versions = _list_versions(model)

    def have_changed(self, model: nn.Module) -> bool:
        """Return whether this process holds other values. Version counters miss a write through ``.data``."""
        return self._checksums != _compute_checksums(model)

    def must_average(self, model: nn.Module, operation: str) -> bool:
        """Return whether the weights have changed, and all workers are in this call to average them.

        One worker may evaluate or save alone, so a changed model waits for the others only for a while.
        """
        if self._versions != _list_versions(model):  # after an ordinary write, every worker must call
            return True
        if self._plugin.handler.config.workers == 1:
            return False
        has_changed = self.have_changed(model)
        if not self._plugin.backend.has_full_weights:  # no process can make the call alone
            return any(self._plugin.handler.gather(has_changed))
        if not has_changed:
            return False
        if self._do_all_workers_call(operation):
            return True
        warn_once(
            f"The script has changed the model after train(), but not every worker has both done so and "
            f"called {operation}. So this worker uses its own weights, which may differ from the others'. "
            "To get their mean, call trainer.plugin.average_parameters() on every worker after the change."
        )
        return False

    def _do_all_workers_call(self, operation: str) -> bool:
        if not dist.is_initialized():
            return False
        if self._rendezvous is None:
            seconds = min(GRACE_SECONDS, self._plugin.settings.comm_timeout / 4)
            self._rendezvous = CallRendezvous(self._name, seconds)
        with suppress(RuntimeError):  # the process that holds the store may have ended
            return self._rendezvous.wait_at_call_site(f"{operation}/{identify_call_site()}", step=0)
        return False


def _list_versions(model: nn.Module) -> list[int]:
    return [p._version for p in model.parameters()]


def _compute_checksums(model: nn.Module) -> list[int]:
    """Return a checksum of each tensor that is saved with the model, and that an average would change."""
    from hf_decentral.sync.gossip.consensus import compute_checksums  # only gossip loads it

    tensors: list[Tensor] = list(model.parameters())
    for module in model.modules():
        buffers = module.named_buffers(recurse=False)
        tensors += [buffer for name, buffer in buffers if name not in module._non_persistent_buffers_set]
    averaged = [t for t in tensors if (t.is_floating_point() or t.is_complex()) and not is_worker_local(t)]
    return compute_checksums(averaged)

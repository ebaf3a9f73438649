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

_rendezvous_numbers = count()


class FinalWeights:
    """A record of the weights that all workers hold alike after a gossip training. All workers create it."""

    def __init__(self, plugin: DecentralizedPlugin, model: nn.Module) -> None:
        self._plugin = plugin
        self._checksums = _compute_checksums(model)
        self._parameter_versions = _list_parameter_versions(model)
        self._rendezvous_name = f"final weights {next(_rendezvous_numbers)}"
        self._rendezvous: CallRendezvous | None = None

    def record(self, model: nn.Module) -> None:
        """Record new weights that all workers hold alike."""
        self._checksums = _compute_checksums(model)
        self.allow_single_worker_calls(model)

    def allow_single_worker_calls(self, model: nn.Module) -> None:
        """Treat the writes so far as harmless, so that one worker may still evaluate or save alone."""
        self._parameter_versions = _list_parameter_versions(model)

    def have_changed(self, model: nn.Module) -> bool:
        """Return whether this process holds other values. Version counters miss a write through ``.data``."""
        return self._checksums != _compute_checksums(model)

    def must_average(self, model: nn.Module, operation: str) -> bool:
        """Return whether the weights have changed, and all workers are in this call to average them.

        One worker may evaluate or save alone, so a changed model waits for the others only for a while.
        """
        # After a write that torch has counted, the script must make this call on every worker.
        if self._parameter_versions != _list_parameter_versions(model):
            return True
        if self._plugin.handler.config.workers == 1:
            return False

        has_changed = self.have_changed(model)
        if not self._plugin.backend.has_full_weights:  # No process of a sharded model can call alone.
            return any(self._plugin.handler.gather(has_changed))
        if not has_changed:
            return False
        if self._wait_for_all_workers_to_call(operation):
            return True
        warn_once(
            f"The script has changed the model after train(), but not every worker has both done so and "
            f"called {operation}. So this worker uses its own weights, which may differ from the others'. "
            "To get their mean, call trainer.plugin.average_parameters() on every worker after the change."
        )
        return False

    def _wait_for_all_workers_to_call(self, operation: str) -> bool:
        """Return whether all workers reach the same call of the script before a timeout."""
        if not dist.is_initialized():
            return False
        if self._rendezvous is None:
            seconds = min(GRACE_SECONDS, self._plugin.settings.comm_timeout / 4)
            self._rendezvous = CallRendezvous(self._rendezvous_name, seconds)
        with suppress(RuntimeError):  # The process that hosts torch's store may have ended.
            return self._rendezvous.wait_at_call_site(f"{operation}/{identify_call_site()}", step=0)
        return False


def _list_parameter_versions(model: nn.Module) -> list[int]:
    return [param._version for param in model.parameters()]


def _compute_checksums(model: nn.Module) -> list[int]:
    """Return a checksum of each tensor that is saved with the model, and that an average would change."""
    from hf_decentral.sync.gossip.consensus import compute_checksums  # Only gossip needs this module.

    tensors: list[Tensor] = list(model.parameters())
    for module in model.modules():
        buffers = module.named_buffers(recurse=False)
        tensors += [buffer for name, buffer in buffers if name not in module._non_persistent_buffers_set]
    floats = [tensor for tensor in tensors if tensor.is_floating_point() or tensor.is_complex()]
    return compute_checksums([tensor for tensor in floats if not is_worker_local(tensor)])

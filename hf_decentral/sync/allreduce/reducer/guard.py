"""Stop a run whose gradients torch's reducer has missed, before the optimizer applies them.

That reducer stays in a wrapper that the script has made itself, and in one that needs its features.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from hf_decentral.errors import ParameterError
from hf_decentral.sync.replicas import replicas
from hf_decentral.sync.replicas.parameters import get_params


class ReducerGuard:
    """Detects gradients that torch's reducer does not average in one DDP wrapper.

    That happens if the script calls the inner model, or unfreezes a parameter after wrapping.

    Attributes:
        is_wrapper_used: whether the script has run a forward pass with gradients through the wrapper.
    """

    def __init__(self, model: DistributedDataParallel) -> None:
        named = model.module.named_parameters()
        self._params = {name: p for name, p in named if name not in model.parameters_to_ignore}
        self._frozen = {name for name, p in self._params.items() if not p.requires_grad}
        self.is_wrapper_used = bool(model._use_python_reducer)  # that reducer needs no forward pass

    def check_step(self, optimizer: Optimizer, gather: Callable[[Any], list[Any]]) -> None:
        """Check that the gradients that torch's reducer has missed are equal on all workers.

        They may be, if the script averages them itself. Each parameter is checked only once.

        Raises:
            ParameterError: they differ between the workers.
        """
        if self.is_wrapper_used and not self._frozen:
            return
        optimized = set(map(id, get_params(optimizer)))
        unseen = {
            name: p
            for name, p in self._params.items()
            if p.requires_grad and id(p) in optimized and (name in self._frozen or not self.is_wrapper_used)
        }
        if not any(p.grad is not None for p in unseen.values()):
            return
        gradients = (p.new_zeros(1) if p.grad is None else p.grad.to_dense() for p in unseen.values())
        drift = replicas.find_replica_drift(unseen, gather(replicas.compute_param_fingerprints(gradients)))
        if not drift:
            self._params = {name: p for name, p in self._params.items() if name not in unseen}
            return

        if self.is_wrapper_used:
            cause = "it was frozen when the model was wrapped"
            advice = "wrap it again after unfreezing"
        else:
            cause = "the script calls the model inside the wrapper"
            advice = "call the wrapper"
        raise ParameterError(
            f"the gradient of {drift.worst!r} was not averaged between the workers, because {cause}",
            "torch's DDP averages only what passes its forward(), if it was trainable at first",
            f"{advice}; or let Accelerate wrap it, without static_graph, join() or sparse layers",
        )

"""Carry the quantization residuals from one ``train()`` to the next, which wraps the model in a new DDP."""

from __future__ import annotations

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.utils.wrappers import unwrap_compiled


class QuantizationResidualCache:
    """Keeps quantization residuals (error feedback) from one ``train()`` call to the next.

    A residual is the rounding error of a gradient, which is added to the next step's gradient. Like optimizer
    state, it is kept as long as the same optimizer is used.
    """

    def __init__(self) -> None:
        self._kept: dict[Tensor, dict[str, Tensor]] = {}  # by parameter, then by what follows its name
        self._general: dict[str, Tensor] = {}  # of no parameter: the turn and the chosen format

    def store(self, handler: SyncHandler, optimizer: Optimizer | None) -> None:
        """Copy the quantization residuals to the CPU, if the next ``train()`` reuses the last optimizer."""
        self._kept = {}
        self._general = {}
        if getattr(optimizer, "optimizer", optimizer) not in handler.optimizers:
            return
        for prepared, state in zip(handler.models, handler.state_dict(), strict=False):
            from hf_decentral.sync.allreduce.reduction import get_param_name_from_state_key  # loaded by now

            model = unwrap_compiled(prepared)
            if isinstance(model, DistributedDataParallel):  # a sharded model keeps its own
                named = dict(model.module.named_parameters())
                self._general = {key: tensor for key, tensor in state.items() if key.startswith(":")}
                for key, tensor in state.items():
                    if (name := get_param_name_from_state_key(key) or key) in named:
                        self._kept.setdefault(named[name], {})[key.removeprefix(name)] = tensor.cpu()

    def restore(self, handler: SyncHandler, model: nn.Module) -> None:
        """Load the kept quantization residuals, except those of parameters that were replaced or resized."""
        kept = self._kept
        general = self._general
        self._kept = {}
        self._general = {}
        state = {
            name + suffix: tensor
            for name, p in model.named_parameters()
            if p in kept and _has_residual_for(p, kept[p])
            for suffix, tensor in kept[p].items()
        }
        if state or general:
            handler.load_state_dict([state | general])


def _has_residual_for(p: Tensor, kept: dict[str, Tensor]) -> bool:
    """Return whether ``kept`` has a residual of this parameter's size, of any format."""
    residual = kept.get("", kept.get(":0:carried"))
    return residual is not None and residual.numel() == p.numel() * (2 if p.is_complex() else 1)

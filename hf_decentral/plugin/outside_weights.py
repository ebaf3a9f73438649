"""Find the trained weights that no DDP wrapper has, such as the temperature of a loss.

DDP leaves them to each worker. Under ``same_batch``, and inside a node that gossips as one, they are averaged
with the first model's gradients.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from hf_decentral.errors import ParameterError
from hf_decentral.sync.handlers.base import CurrentHandler, SyncHandler
from hf_decentral.sync.replicas.initial_weights import synchronize_over_transport
from hf_decentral.sync.replicas.listeners import add_backward_listener, find_parameters_in_graph
from hf_decentral.sync.replicas.parameters import get_params
from hf_decentral.sync.replicas.steps import is_nested_step
from hf_decentral.utils.combinations import SAME_BATCH
from hf_decentral.utils.wrappers import unwrap_compiled


class OutsideWeights:
    """The weights of one training that lie outside its wrapped models.

    Args:
        shares_batch: whether several workers share the batch of one.
    """

    _handler = CurrentHandler()

    def __init__(self, handler: SyncHandler, shares_batch: bool) -> None:
        self._handler = handler
        self._shares_batch = shares_batch
        self._adopted_optimizers: weakref.WeakKeyDictionary[Optimizer, None] = weakref.WeakKeyDictionary()
        self._weights_in_first_loss: set[Tensor] | None = None
        self._was_last_pass_training = False
        if shares_batch:
            add_backward_listener(self)

    def list_optimizers(self) -> list[Optimizer]:
        """Return the optimizers that all workers are known to step."""
        return [*self._handler.optimizers, *self._adopted_optimizers]

    def list_params_of_optimizers(self) -> list[Tensor]:
        """Return the parameters of those optimizers."""
        return [p for optimizer in self.list_optimizers() for p in get_params(optimizer)]

    def find_averaged(self) -> dict[str, Tensor]:
        """Return the weights to average, under names that are the same on all workers."""
        models = self._handler.models
        wrappers = [m for m in map(unwrap_compiled, models) if isinstance(m, DistributedDataParallel)]
        outside = select_outside_weights(self.list_params_of_optimizers(), wrappers)
        if self._shares_batch or self._handler.node:
            return outside
        # Accelerate leaves a model unwrapped if all of it is frozen when it is prepared.
        prepared = {p for model in models for p in model.parameters()}
        return {name: p for name, p in outside.items() if p in prepared}

    @contextmanager
    def watch_backward(self, losses: Sequence[Tensor]) -> Iterator[None]:
        """Note a backward pass, which may be one of the script's own, as for a probe on one worker."""
        self._was_last_pass_training = False
        yield

    @contextmanager
    def watch_training_backward(self, loss: Tensor) -> Iterator[None]:
        """Note a pass of the training; of the first, also the weights that no model or optimizer has."""
        if self._shares_batch and self._weights_in_first_loss is None:
            unknown = find_parameters_in_graph([loss]).difference(self.list_params_of_optimizers())
            self._weights_in_first_loss = set(select_outside_weights(unknown, self._handler.models).values())
        yield
        self._was_last_pass_training = self._shares_batch

    def adopt_optimizer_if_in_loss(self, optimizer: Optimizer) -> dict[str, Tensor]:
        """Adopt a second optimizer that trains such weights, as for a center loss; return those weights."""
        if self._weights_in_first_loss is None or optimizer in self.list_optimizers() or is_nested_step():
            return {}
        # If the last backward pass was the training's, every gradient comes from the training loss.
        known = set(self.list_params_of_optimizers())
        had_other_backward = not self._was_last_pass_training
        trained = [
            p
            for p in get_params(optimizer)
            if p not in known
            and (p in self._weights_in_first_loss or not (had_other_backward or p.grad is None))
        ]
        if not trained:
            return {}
        weights = select_outside_weights(trained, self._handler.models)
        if weights:
            self._adopted_optimizers[optimizer] = None
        return weights

    def broadcast(self, weights: dict[str, Tensor]) -> None:
        """Give all workers the first one's values, as DDP does for a model. Collective."""
        synchronize_over_transport(weights, self._handler.messages.transport, None)


def select_outside_weights(params: Iterable[Tensor], models: Sequence[nn.Module]) -> dict[str, Tensor]:
    """Return the parameters that none of the models has, named by their order."""
    inside = {p for model in models for p in model.parameters()}
    outside = dict.fromkeys(p for p in params if p not in inside)
    return {f"weight {index} outside the model": p for index, p in enumerate(outside)}


def make_outside_weights_error(weights: dict[str, Tensor]) -> ParameterError:
    """Return the error for a run that cannot average these weights."""
    count = sum(weight.numel() for weight in weights.values())
    return ParameterError(
        f"an optimizer trains {count:,} parameters outside the model, which this run would not average",
        f"{SAME_BATCH} averages them under All-Reduce, without FSDP2, --elastic or sparse gradients",
        "make them part of the model, as by model.loss = loss",
    )

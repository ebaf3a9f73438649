"""What the averaging of a model's gradients needs from the run that the model belongs to."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import timedelta
from typing import Any, Protocol

from torch import Tensor, nn
from torch.optim import Optimizer


class Run(Protocol):
    """The workers of a run, and what they train. ``module`` is always the model inside the DDP wrapper."""

    @property
    def timeout(self) -> timedelta | None:
        """How long a worker waits for another; None for as long as the process group does."""

    @property
    def has_optimizers(self) -> bool:
        """Whether the script has ever given this run an optimizer."""

    def has_optimizer(self, optimizer: Optimizer) -> bool:
        """Return whether the script has given ``optimizer`` to this run, so that all workers step it."""

    def gather(self, value: Any) -> list[Any]:
        """Return every worker's ``value``, in the order of the workers. Collective."""

    def translate_errors(self) -> AbstractContextManager[None]:
        """Return a context in which a broken connection raises an error that names the worker."""

    def time_wait(self) -> AbstractContextManager[None]:
        """Return a context whose duration the report counts as waiting."""

    def averages_gradients(self, module: nn.Module) -> bool:
        """Return whether gradients are averaged in this step, which they are not while workers gossip."""

    def list_params_of_optimizers(self) -> Sequence[Tensor]:
        """Return the parameters of the run's optimizers."""

    def list_params_of_model_optimizers(self, module: nn.Module) -> Sequence[Tensor]:
        """Return the parameters of those optimizers that train a model."""

    def list_params_of_optimizers_and_models(self) -> Sequence[Tensor]:
        """Return the parameters of the run's optimizers and models."""

    def find_optimized_weights_outside_ddp(self, module: nn.Module) -> Mapping[str, Tensor]:
        """Return, by name, the weights that belong to no wrapped model but are averaged with ``module``."""

    def prepare_comm_hook_for_params(self, module: nn.Module, params: Mapping[str, Tensor]) -> None:
        """Prepare the model's communication hook for buckets of these parameters. Collective."""

"""Tell what a backward pass trains, if it has reached none of a model's parameters.

A worker that drops its loss must still average with the others. The pass of a probe or of another model looks
the same to autograd's hooks, but the model's own pass may follow it.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto

from torch import Tensor, nn

from hf_decentral.sync.allreduce.reducer.interface import Run
from hf_decentral.sync.replicas.backward import find_leaves_in_graph


class Target(Enum):
    """The tensors that get the gradients of a backward pass."""

    NOTHING = auto()  # the loss is a placeholder, such as torch.zeros(1, requires_grad=True)
    SAME_OPTIMIZER = auto()  # weights that step with the model, such as a temperature
    PREPARED = auto()  # other parameters of a prepared model or optimizer
    UNPREPARED = auto()  # other tensors, which one worker may train alone


def find_target(losses: Sequence[Tensor], module: nn.Module, run: Run) -> Target:
    """Return which kind of tensors a backward pass from ``losses`` gives gradients to."""
    leaves = find_leaves_in_graph(losses)
    if not any(isinstance(leaf, nn.Parameter) for leaf in leaves) and (
        all(leaf.numel() == 1 for leaf in leaves) or not any(loss.any() for loss in losses)
    ):
        return Target.NOTHING
    if not leaves.isdisjoint(run.list_params_of_model_optimizers(module)):
        return Target.SAME_OPTIMIZER
    return (
        Target.UNPREPARED
        if leaves.isdisjoint(run.list_params_of_optimizers_and_models())
        else Target.PREPARED
    )

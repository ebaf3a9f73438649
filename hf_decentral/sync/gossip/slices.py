"""The interface through which a library gives gossip this process's slice of a worker's weights.

A worker may span the GPUs of a node. Its library averages the gradients inside the node, and each process
exchanges only its *slices* of the weights with the other nodes. FSDP2 needs no adapter, since the optimizer's
parameters are those slices, and the model computes from them. DDP and DeepSpeed each have a subclass.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from hf_decentral.sync.replicas.checks import Describe
from hf_decentral.sync.replicas.handshake import SettingRows, describe_parameters
from hf_decentral.sync.transport import Transport
from hf_decentral.utils.log import warn_once

_SLICES_ATTRIBUTE = "_hf_decentral_slices"


class WeightSlices:
    """Maps one optimizer's parameters to the tensors that gossip sends. By default they are the same.

    Attributes:
        replica_transport: sends tensors such as buffers; None if gossip's transport can.
        are_views: whether the slices are parts of the model's parameters, and not of master weights.
        updates_slices: whether the optimizer's step works on the slices, and not on full parameters.
        restores_slices: whether :meth:`restore_model_on_exit` also puts the slices' values back.
        worker_shares: each worker's share of the processes; None if all have equally many.
    """

    replica_transport: Transport | None = None
    are_views = True
    updates_slices = True
    restores_slices = False
    worker_shares: list[float] | None = None

    def attach(self, optimizer: Optimizer) -> None:
        """Make a later ``decentralize(optimizer)`` exchange these slices."""
        setattr(optimizer, _SLICES_ATTRIBUTE, self)

    def detach(self, optimizer: Optimizer) -> None:
        """Undo :meth:`attach`, for an optimizer that stops gossiping."""
        vars(optimizer).pop(_SLICES_ATTRIBUTE, None)

    # ---- which tensors are sent ----

    def list_slices(self, params: list[Tensor]) -> list[Tensor]:
        """Return the tensors to send for some of the optimizer's parameters, each time the same objects."""
        return params

    def list_model_params(self, slices: list[Tensor]) -> list[Tensor]:
        """Return the model's parameters that the worker's processes exchange, given this one's slices."""
        return slices

    def view_slice(self, param: Tensor, values: Tensor) -> Tensor:
        """Return this process's slice of a tensor that has a parameter's shape."""
        return values

    def describe_exchanged_params(self, slices: list[Tensor], get_name: Describe) -> SettingRows:
        """Return a description of the exchanged parameters, which must be equal on all processes."""
        return describe_parameters(self.list_model_params(slices), get_name)

    def refresh_from_model(self) -> None:
        """Bring the slices up to date with the model's weights, before gossip reads or writes them."""

    def master_weights_differ_across_workers(self, transport: Transport) -> bool:
        """Return whether the workers' slices differ, where comparing models could miss that. Collective.

        ZeRO's master weights, for example, may be more precise than the model's.
        """
        return False

    # ---- from the slices to the model ----

    def copy_to_model(self) -> None:
        """Give the model the values that gossip has written to the slices. Collective inside the worker."""

    @contextmanager
    def restore_model_on_exit(self) -> Iterator[None]:
        """Return a context that undoes each :meth:`copy_to_model` inside it, once the slices are restored.

        It does not communicate, since the script's code inside it may raise on only some processes.
        """
        yield

    def wait_for_shard_group(self) -> None:
        """Wait until the worker's other processes can take the step too, if a step needs them."""

    def assign_gradients_to_slices(self) -> None:
        """Prepare the slices for a step of gossip and the optimizer."""

    def copy_averages_to_unsliced_params(self, has_averaged: bool) -> None:
        """Prepare the optimizer's update, before which gossip may have averaged the slices."""

    def copy_changed_slices_to_model(self, has_averaged: bool, unchanged: Container[Tensor] = ()) -> None:
        """Bring the model up to date after a step. Gossip may have averaged all but ``unchanged`` again."""

    # ---- checkpoints ----

    def state_dict(self) -> dict[str, Any]:
        """Return entries for the gossip state that say to which slices it belongs."""
        return {}

    def drop_state_saved_for_other_slices(self, state: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return a saved gossip state, without the parts that belong to other slices than these."""
        return drop_averaging_state(state) if ROWS in state else state


ROWS = "rows"
"""The key under which a gossip state lists the rows of each parameter that its process has sent."""


def drop_averaging_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a gossip state without tensors, and warn that the averaging method starts again."""
    if any(state.get("states") or ()):
        warn_once(
            "The loaded optimizer state has the averaging state of other rows than this process sends, "
            "so gossip starts again from the loaded weights. An exact resume needs the same nodes, a "
            "state from each process, and the parameters that were trained from the run's start."
        )
    return {**state, "states": None, "under_way": {}}


def find_attached_weight_slices(optimizer: Optimizer) -> WeightSlices | None:
    """Return the slices that were attached to an optimizer, or None."""
    return vars(optimizer).get(_SLICES_ATTRIBUTE)

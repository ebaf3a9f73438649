"""The interface to the library that holds a node's model: DDP, FSDP or DeepSpeed.

``backend_choice.py`` chooses a run's backend. Other modules ask the backend, and not which library runs.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch
from accelerate import Accelerator
from torch import nn
from torch.optim import Optimizer

from hf_decentral.errors import LaunchError
from hf_decentral.job.checkpoint.stock_files import ForeignFiles, StockFiles
from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import GPUS
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.sync.handlers.base import CurrentHandler, SyncHandler
from hf_decentral.sync.replicas.initial_weights import replace_ddp_broadcast
from hf_decentral.sync.replicas.parameters import view_with_worker_axis
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.utils.combinations import BETWEEN_GPUS, ELASTIC, NOT_STOCK, make_refusal
from hf_decentral.utils.launched import get_elastic_flag
from hf_decentral.utils.patching import Method

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

# Accelerate uses these names for the mesh dimensions between the nodes and inside a node.
BETWEEN = "dp_replicate"
INSIDE = "dp_shard_cp"


class NodeBackend:
    """Adapts one library. The base class leaves it unchanged, to shard one model over all processes.

    Attributes:
        sharding: the name of what shards the model, which makes every pass collective; empty under DDP.
        stock_sharding: the same, but empty also if each worker has a full replica.
        axis: the device mesh dimension across sharded replicas, if there are several.
        workers: the number of replicas. Without an ``axis``, each process counts as one.
        has_full_weights: whether one process can read the model without the others.
        steps_in_backward: whether the library takes the optimizer's step inside its backward call.
        files_class: reads the library's checkpoint files.
        obstacle: why ``method=auto`` leaves the job the stock job, as a noun phrase; empty if it need not.
        link: the bandwidth between the nodes, if that choice has measured it.
    """

    _handler = CurrentHandler()

    files_class: type[StockFiles] = ForeignFiles
    has_full_weights = False
    steps_in_backward = False
    obstacle = ""
    link: LinkBandwidth | None = None

    def __init__(self, accelerator: Accelerator, sharding: str = "", axis: DeviceMesh | None = None) -> None:
        self._accelerator = accelerator
        self.sharding = sharding
        self.axis = axis
        self.stock_sharding = sharding if axis is None else ""
        self.workers: int = accelerator.num_processes if axis is None else axis.size()

    def check_settings(self, settings: Settings) -> None:
        """Refuse settings that this library cannot run."""
        if settings.lighthouse:
            raise make_refusal(ELASTIC, "sharding", f"{self.sharding} was given with {get_elastic_flag()}")
        if self.stock_sharding and (must_shard_inside_nodes(settings) or settings.look_ahead):
            given = f"{self.sharding} shares one model among all {self.workers} processes"
            raise make_refusal(NOT_STOCK, "sharding across all processes", given)
        if settings.strategy.uses_gossip and settings.gossip_between == GPUS:
            raise make_refusal(BETWEEN_GPUS, "sharding")

    def connect(self, handler: SyncHandler, settings: Settings) -> None:
        """Take the run's handler, before anything is prepared."""
        self._handler = handler
        handler.has_full_weights = self.has_full_weights
        self._settings = settings

    def follow_handler(self, settings: Settings) -> None:
        """Adapt what is prepared to a run that has moved between All-Reduce and gossip. Collective."""
        self._settings = settings

    def stop_averaging_gradients(self) -> None:
        """Remove what has averaged the gradients, once gossip has taken their residuals."""

    def average_optimizer_state(self, optimizer: Optimizer) -> None:
        """Give all workers the mean of their moments, when a run leaves gossip. Collective."""
        transport = self._handler.messages.transport
        for state in self.view_optimizer_state(optimizer)["state"].values():
            for values in filter(torch.is_tensor, state.values()):
                if values.dim() and values.is_floating_point():
                    transport.average_(view_with_worker_axis(values, transport))
                elif values.dim():  # quantized moments cannot be averaged
                    transport.broadcast_(view_with_worker_axis(values, transport))
                else:  # a worker may have skipped an update
                    values.fill_(max(transport.gather(values.item())))

    def view_optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """Return a ``state_dict()`` with the very moments that this process updates."""
        return optimizer.state_dict()

    def send_only_differing_weights(self) -> AbstractContextManager[None]:
        """Return a context in which preparing a model sends no weights that all workers have."""
        return replace_ddp_broadcast()

    def prepare(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Run the Accelerator's ``prepare``. Collective."""
        with self.send_only_differing_weights():
            return original(*args, **kwargs)

    def prepare_model(self, original: Method, model: nn.Module, **options: Any) -> Any:
        """Run the Accelerator's ``prepare_model`` for training. Collective."""
        # evaluation_mode skips only the DDP wrapper: device placement, autocast and compilation stay.
        with replace_ddp_broadcast():
            return original(model, evaluation_mode=not self._handler.ddp.is_used, **options)

    def get_worker_group(self) -> Any:
        """Return the process group of this worker, or None if the worker is one process."""
        return None if self.axis is None else self._accelerator.torch_device_mesh[INSIDE].get_group()

    def list_rescue_ranks(self) -> Sequence[int]:
        """Return the ranks that save this replica after a machine failure; none if they cannot."""
        return ()

    def can_share_samples(self, same_batch: bool) -> bool:
        """Return whether the processes can divide a step's samples among them."""
        return False


def make_stock_settings(settings: Settings) -> Settings:
    """Return the settings with which a run of ``method=auto`` is the stock job."""
    return replace(settings, averaging=PLAIN, look_ahead=None)


def must_shard_inside_nodes(settings: Settings) -> bool:
    """Return whether a sharding library must stay inside each node, or else runs as stock."""
    return (settings.strategy.uses_gossip or settings.averaging != PLAIN) and not settings.lighthouse


def check_node_sizes(library: str, sizes: Sequence[int], smallest: int) -> None:
    """Raise a LaunchError unless there are several equal nodes, of at least ``smallest`` processes."""
    given = f"{library} was started on nodes with {', '.join(map(str, sizes))} processes"
    fewest = min(sizes)
    if len(sizes) == 1:
        half, is_odd = divmod(fewest, 2)
        split = f"; to try two workers on one node, `DECENTRAL_HOSTS={half},{half}`"
        raise LaunchError(
            f"{library} shards one model over the {fewest} processes of a single node",
            "gossip and compression work between nodes, so they need at least two",
            f"for stock {library}, put `DECENTRAL_TOPOLOGY=allreduce DECENTRAL_AVERAGING=plain` before the "
            f"command{split if half >= smallest and not is_odd else ''}",
        )
    if fewest < smallest:
        refusal = LaunchError(
            given,
            "each node holds the whole model, and a node with one GPU has nothing to shard it over",
            "write `distributed_type: MULTI_GPU` in the launch file, and leave out fsdp_config and --fsdp",
        )
        refusal.obstacle = f"{library} on a machine with one GPU"
    elif fewest != max(sizes):
        refusal = LaunchError(
            given,
            "expected the same number on each, since a GPU exchanges its shard with one GPU of another node",
            f"put `CUDA_VISIBLE_DEVICES={','.join(map(str, range(fewest)))}` before each node's command, and "
            f"give Accelerate `--num_processes {fewest * len(sizes)}`, or torchrun "
            f"`--nproc-per-node {fewest}`",
        )
        refusal.obstacle = f"{library} on machines with different numbers of GPUs"
    else:
        return
    raise refusal

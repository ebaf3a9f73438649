"""Average the nodes' gradients in a quantized format, after ZeRO has reduced them and before it clips."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from torch import nn

from hf_decentral.plugin.deepspeed.partition import Partition
from hf_decentral.sync.replicas.parameters import get_full_shape

if TYPE_CHECKING:
    from hf_decentral.plugin.deepspeed.optimizer import ZeroOptimizer
    from hf_decentral.sync.handlers.all_reduce import AllReduceHandler


def average_before_steps(
    engine: Any, partition: Partition, optimizer: ZeroOptimizer, handler: AllReduceHandler
) -> None:
    """Make each step of an engine use the mean of all nodes' gradients. Collective."""
    names = {p: name for name, p in engine.module.named_parameters()}
    shapes = {names[shard.param]: get_full_shape(shard.param) for shard, _ in partition.list_masters()}
    # The handler compares and repairs the master weights, and not the model's copies of them.
    reducer = handler.prepare_slices(nn.ParameterList(optimizer.local_slices))
    reducer._prepare_slices(shapes, sum(rows.numel() for rows in optimizer.local_slices), engine.device)
    reducer._send_residuals_before_forward(engine)

    def average() -> None:
        gradients = partition.list_gradients()
        rows = {
            names[shard.param] + suffix: view
            for shard, gradient in gradients
            for suffix, view in shard.split_into_rows(gradient).items()
        }
        reducer._average_slices(rows, engine.device)
        partition.record_changed_gradients(gradients)

    optimizer.average_gradients = average

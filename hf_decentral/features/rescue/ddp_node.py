"""Put a DDP node's state together after another machine has failed, for its first process to save.

The processes pass their rows through files, since they may be waiting in a collective.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import torch

from hf_decentral.features.nodes.moments import join_moments
from hf_decentral.features.nodes.slices import DDPSlices
from hf_decentral.job.checkpoint.commit import CheckpointWriter
from hf_decentral.trainer.interface import PluginTrainer


@contextmanager
def collect_rows(trainer: PluginTrainer, writer: CheckpointWriter, place: int, count: int) -> Iterator[None]:
    """Return a context in which the first of a node's ``count`` processes has all weights and moments.

    It needs the weights too: during an evaluation, a process keeps the local values of only its own rows.
    """
    sliced = [handle.slices for handle in trainer.plugin.handles if isinstance(handle.slices, DDPSlices)]
    paths = [writer.path / f"decentral_rows_{k}.pt" for k in range(count)]

    def write_rows() -> None:
        weights = [[rows.to("cpu", copy=True) for rows in each.list_rows(place)] for each in sliced]
        moments = [each.moments.get_local() if each.moments else {} for each in sliced]
        torch.save({"weights": weights, "moments": moments}, paths[place])

    writer.run_on_all_ranks(write_rows)
    if place:
        yield
        return
    parts = [torch.load(path, "cpu", weights_only=True) for path in paths]
    for path in paths:
        path.unlink()
    with ExitStack() as stack:
        for number, slices in enumerate(sliced):
            for sender, part in enumerate(parts):
                for rows, saved in zip(slices.list_rows(sender), part["weights"][number], strict=True):
                    rows.copy_(saved)
            if slices.moments is not None:
                whole = join_moments([part["moments"][number] for part in parts])
                stack.enter_context(slices.moments.use_full(whole))
        yield

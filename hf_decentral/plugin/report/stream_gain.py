"""Collect what a streamed run costs beyond its step time, for its gain over one machine and its advice."""

from __future__ import annotations

from dataclasses import dataclass

from hf_decentral.job.planner.stream import (
    StreamConditions,
    count_model_payload_bytes,
    estimate_catch_up_seconds,
    estimate_step_ratio,
)
from hf_decentral.optimizers.accum_adam import AccumAdam
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.parameters import get_trainable_shards
from hf_decentral.utils.launched import read_launch_info


@dataclass(frozen=True)
class StreamCosts:
    """The costs of a run's streamed gossip. It keeps no model alive.

    Attributes:
        planned_steps: the run's length, or 0 if it is unknown.
        catch_up_seconds: each step's share of the expected wait at the end of the run.
        waited_seconds: how long a mean step has waited for the other machines' fragments.
    """

    machines: int
    period: int
    with_accumadam: bool = True
    planned_steps: int = 0
    catch_up_seconds: float = 0.0
    waited_seconds: float = 0.0

    @property
    def step_ratio(self) -> float:
        """The steps that the run needs for All-Reduce's loss, over All-Reduce's."""
        return estimate_step_ratio(self.machines, self.period, self.planned_steps, self.with_accumadam)

    def explain_further_steps(self) -> str:
        """Return the advice for a run whose steps are fast enough, but too many."""
        if self.step_ratio > estimate_step_ratio(self.machines, with_accumadam=self.with_accumadam):
            cure = (
                f"the link carries one bit of each weight in {self.period} steps, so a longer job gains more"
            )
        elif not self.with_accumadam:
            cure = "--optim accumadam needs fewer"
        else:
            return ""
        return f"the further steps take most of the gain; {cure}"


def uses_accumadam(handler: SyncHandler) -> bool:
    """Return whether all optimizers of the run are AccumAdam."""
    return all(issubclass(kind, AccumAdam) for kind in handler.state.optimizer_types)


def read_conditions(handler: SyncHandler) -> StreamConditions | None:
    """Return a stream's conditions with a step time of 0; None if they are unknown. It is not collective."""
    state = handler.state
    local = [shard for optimizer in handler.optimizers for shard in get_trainable_shards(optimizer)]
    if not (state.link and local) or any(shard.is_complex() for shard in local):
        return None
    shards = len(state.machines.places) // len(state.machines.hosts)
    return StreamConditions(
        state.machines.num_hosts,
        shards * sum(shard.nbytes for shard in local),
        shards * count_model_payload_bytes([shard.shape for shard in local]),
        state.link.bits_per_second,
        state.round_trip,
        step_seconds=0.0,
        is_relayed=bool(read_launch_info().tunnel_port),
    )


def read_stream_costs(handler: SyncHandler, conditions: StreamConditions | None) -> StreamCosts | None:
    """Return the costs of the run's stream so far, or None if it has none."""
    streams = [handle.exchange for handle in handler.handles if handle.exchange.lag_steps]
    if not streams:
        return None
    planned_steps = handler.state.planned_steps
    return StreamCosts(
        handler.state.machines.num_hosts,
        streams[0].lag_steps,
        uses_accumadam(handler),
        planned_steps,
        estimate_catch_up_seconds(conditions, planned_steps) if conditions else 0.0,
        sum(stream.late_seconds for stream in streams) / max(1, handler.tally.get_totals().steps),
    )

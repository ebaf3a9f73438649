"""Measure the links and codec costs of a running job, for ``calibrate`` and ``write_cluster``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch

from hf_decentral.job.planner.codec_costs import (
    METHODS,
    CodecCosts,
    measure_codec_costs,
    measure_quantizer_costs,
)
from hf_decentral.job.planner.describe import build_cluster_profile
from hf_decentral.job.planner.measured import ClusterProfile, LinkProbeResult, Shapes
from hf_decentral.job.planner.probe import Progress, probe_links
from hf_decentral.job.planner.timers import StepTimeSummary


@dataclass(frozen=True)
class RawClusterMeasurements:
    """The raw step times, codec costs and link measurements of all workers."""

    steps: Sequence[StepTimeSummary]  # by worker
    costs: Sequence[CodecCosts]  # by worker
    probed: LinkProbeResult
    shapes: Shapes  # of the trained parameters
    about: dict[str, Any] = field(default_factory=dict)  # extra information for the cluster file

    def build_cluster_profile(
        self, step_summaries: Sequence[StepTimeSummary], model: str = ""
    ) -> ClusterProfile:
        """Build the planner's cluster description from these measurements and each worker's step times.

        The encoding and decoding times are scaled to the size of the model whose steps were timed.
        """
        scale = step_summaries[0].parameter_bytes / self.steps[0].parameter_bytes
        costs = [own.scaled(scale) for own in self.costs]
        shapes = self.shapes if scale == 1 else ()
        return build_cluster_profile(
            step_summaries, self.probed, costs, model=model, about=self.about, shapes=shapes
        )


def measure_cluster(
    step_summaries: Sequence[StepTimeSummary],
    shapes: Shapes,
    hosts: Sequence[int],
    device: torch.device,
    gather: Callable[[Any], list[Any]],
    *,
    parameter_bytes: int,
    link_seconds: float,
    codec_seconds: float,
    max_codec_bytes: int | None = None,
    progress: Progress = lambda what: None,
) -> RawClusterMeasurements:
    """Measure the speed of the network links and of the compression codecs on every worker. Collective.

    Args:
        step_summaries: the step times of each worker.
        shapes: the shapes of the trained parameters.
        hosts: the host of each worker.
        gather: returns a value from every worker.
        link_seconds: the time budget for the links.
        codec_seconds: the time budget for gossip's codecs, and again for All-Reduce's quantizers.
        max_codec_bytes: time the codecs on at most this many bytes, and scale the result.

    Raises:
        PeerLost: a worker did not answer.
    """
    probed = probe_links(
        hosts, largest_bytes=parameter_bytes, seconds=link_seconds, device=device, progress=progress
    )
    barrier = partial(gather, None)
    dtype = step_summaries[0].dtype
    timed_bytes = min(parameter_bytes, max_codec_bytes or parameter_bytes)
    costs = measure_codec_costs(timed_bytes, device, METHODS, codec_seconds, barrier, dtype)
    costs = costs.scaled(parameter_bytes / timed_bytes)
    quantizers = measure_quantizer_costs(shapes, len(hosts), device, codec_seconds, barrier, dtype)
    costs = replace(costs, gradient_codings=quantizers)
    progress("codecs")
    return RawClusterMeasurements(step_summaries, gather(costs), probed, shapes)

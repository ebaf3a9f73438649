"""Count the bits that the gradient formats take for a model, for the startup message and the report."""

from __future__ import annotations

import math
from dataclasses import dataclass

from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.job.planner.step_ratios import Training, estimate_format_ratio, is_ratio_assumed
from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.sync.codecs.gradients.adapters import find_adapter_rank, is_measured_adapter
from hf_decentral.sync.codecs.gradients.tiles import Shapes, choose_chunk_size, split_gradients_into_chunks


@dataclass(frozen=True)
class FormatBits:
    """The bits that the quantized formats take for a model's gradients. It keeps no model alive."""

    shapes: Shapes
    workers: int
    hosts: int = 2
    on_cpu: bool = False
    is_fine_tuning: bool = False

    def count_bits(self, averaging: str) -> float:
        """Return the bits a parameter of a step's messages, including scales, factors and vectors."""
        fmt = formats.build_format(averaging)
        numel = sum(map(math.prod, self.shapes.values()))
        chunks = split_gradients_into_chunks(
            self.shapes, choose_chunk_size(numel, self.on_cpu), self.workers, fmt
        )
        sends_residuals = formats.count_messages(averaging) > 1
        return sum(chunk.message_bits + sends_residuals * chunk.residual_bits for chunk in chunks) / numel

    def get_step_ratio(self, averaging: str, steps: int = 0) -> float:
        """Return the steps that a run of ``steps`` needs in this format, over All-Reduce's."""
        return estimate_format_ratio(self._describe_training(steps), averaging)

    def is_ratio_assumed(self, averaging: str) -> bool:
        """Return whether that ratio was not measured for such a model."""
        return is_ratio_assumed(self._describe_training(), ALLREDUCE, averaging)

    def _describe_training(self, steps: int = 0) -> Training:
        return Training(
            self.hosts,
            steps=steps,
            is_fine_tuning=self.is_fine_tuning,
            rank=find_adapter_rank(self.shapes),
            is_known_adapter=is_measured_adapter(self.shapes),
        )

    def describe(self, averaging: str) -> str:
        """Return the startup message's sentence on a quantized format; nothing for ``auto``."""
        if averaging == formats.AUTO_FORMAT:
            return ""
        has_choice_pending = formats.list_choices(averaging) and not find_adapter_rank(self.shapes)
        until = " until it has chosen" if has_choice_pending else ""
        return f"In {averaging} this model takes {self.count_bits(averaging):.2f} bits a parameter{until}."

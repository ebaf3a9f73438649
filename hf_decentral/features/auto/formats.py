"""``averaging=auto``: apply the rule to the gradient formats of one ``HostMean``.

``subbit`` without its argument chooses in the same way, but only once. ``auto`` goes below 4 bits only in the
jobs that ``sync/allreduce/low_bit_rule.py`` allows.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from hf_decentral.features.auto.engine import Candidate, Job, describe_step
from hf_decentral.features.auto.lookout import Lookout, Rows
from hf_decentral.features.auto.rule import Chooser
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.job.planner.ranking import SAME_LOSS_RATIO
from hf_decentral.job.planner.step_ratios import Training, estimate_format_ratio
from hf_decentral.sync.allreduce.low_bit_rule import LACK_OF_DISK, RunConditions
from hf_decentral.sync.allreduce.mean import HostMean
from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.allreduce.residuals import fits_host_memory, get_residual_itemsize
from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.sync.codecs.gradients.adapters import find_adapter_rank
from hf_decentral.sync.codecs.gradients.tiles import (
    Shapes,
    TileFormat,
    choose_chunk_size,
    split_gradients_into_chunks,
)
from hf_decentral.sync.handlers.state import Choice
from hf_decentral.sync.transport.collectives import WorkerPosition
from hf_decentral.sync.transport.link_test import LinkBandwidth, time_link
from hf_decentral.sync.transport.pinned import has_free_host_memory, read_spare_bytes, read_spare_gpu_bytes
from hf_decentral.sync.transport.processes import compute_ring_traffic_factor
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.utils.log import announce


@dataclass
class Gradients:
    """A model's gradients, and which formats suit them.

    Attributes:
        shapes: those of the full model.
        local_numel: the elements that this process averages.
        current: the format in use, whose memory the run has already.
        room: see ``ChunkOptions``.
    """

    shapes: Shapes
    position: WorkerPosition
    conditions: RunConditions
    device: torch.device
    local_numel: int
    dtype: torch.dtype = torch.float32
    current: str = formats.PLAIN
    room: float = 0.0

    def __post_init__(self) -> None:
        self.numel = sum(map(math.prod, self.shapes.values()))
        self.rank = find_adapter_rank(self.shapes)

    def list_candidates(self, configured: str = formats.AUTO_FORMAT) -> list[Candidate]:
        """Return the formats among which a setting chooses, the most exact first."""
        conditions = self.conditions
        if configured != formats.AUTO_FORMAT:
            return list(map(self.describe, formats.list_choices(configured)))
        unmeasured = conditions.find_unmeasured(is_adapter=self.rank > 0)
        candidates = []
        for name in (*formats.AUTO_CHOICES, *formats.list_choices_below_4_bits(self.rank)):
            obstacle = "" if name in formats.AUTO_CHOICES else unmeasured
            if formats.is_quantized(name) and not conditions.has_disk_for_residuals:
                obstacle = LACK_OF_DISK
            candidates.append(self.describe(name)._replace(is_usable=self._can_use(name), obstacle=obstacle))
        return candidates

    def describe(self, name: str) -> Candidate:
        """Return a format as a candidate, whether or not it suits."""
        training = Training(
            self.position.hosts,
            steps=self.conditions.planned_steps,
            is_fine_tuning=self.conditions.is_fine_tuning,
            rank=self.rank,
        )
        return Candidate(ALLREDUCE, name, self._count_bytes(name), estimate_format_ratio(training, name))

    def count_stock_bytes(self) -> float:
        """Return what a host of the stock job sends in a step."""
        itemsize = self.conditions.sharded_itemsize
        return self._count_ring_bytes(itemsize) if itemsize else self._count_bytes(formats.PLAIN)

    def _count_ring_bytes(self, itemsize: float) -> float:
        return self.numel * itemsize * compute_ring_traffic_factor(self.position.hosts)

    def _count_bytes(self, name: str) -> float:
        if name == formats.PLAIN:
            return self._count_ring_bytes(self.conditions.plain_itemsize or torch.float32.itemsize)
        if not formats.is_quantized(name):
            return self._count_ring_bytes(torch.bfloat16.itemsize)
        return self._count_ring_bytes(sum(self._count_bits(name)) / 8 / self.numel)

    def _count_bits(self, name: str) -> tuple[int, int]:
        """Return the bits of a format's gradients, and of the message that it sends at a step's start."""
        workers = self.position.hosts * self.position.workers_per_host
        size = choose_chunk_size(self.numel, False)  # a GPU's, so that all hosts count alike
        chunks = split_gradients_into_chunks(self.shapes, size, workers, formats.build_format(name))
        early = sum(chunk.residual_bits for chunk in chunks) if formats.count_messages(name) > 1 else 0
        return sum(chunk.message_bits for chunk in chunks), early

    def _can_use(self, name: str) -> bool:
        if name == formats.PLAIN:  # without torch's ring, it would send bf16 gradients in twice the bytes
            return bool(self.conditions.plain_itemsize) or self.dtype != torch.bfloat16
        if not formats.is_quantized(name):
            return self._count_bytes(name) < self._count_bytes(formats.PLAIN)
        fmt = formats.build_format(name)
        if formats.count_messages(name) > 1 and not self.conditions.can_use_idle_link:
            return False
        if name == formats.SPLIT and not self._count_bits(name)[1]:  # all matrices are too thin for it
            return False
        if name == self.current:
            return True
        if name in formats.DENSE_CHOICES and not self._has_memory_to_look_ahead(fmt):
            return False
        has_memory = formats.is_quantized(self.current) or self._has_memory_for_residuals(fmt)
        return has_memory and fmt.runs_on(self.device)

    def _has_memory_to_look_ahead(self, fmt: TileFormat) -> bool:
        needed: float = formats.SPLIT_BYTES_PER_ELEMENT * self.local_numel
        if not has_free_host_memory(needed):  # an optimizer may be offloaded to the host
            return False
        if self.device.type != "cuda":
            return True
        itemsize = get_residual_itemsize(fmt, self.device)
        if itemsize <= self.room and not formats.is_quantized(self.current):
            needed += self.local_numel * itemsize / self.position.workers_per_host  # not in the peak so far
        return needed <= read_spare_bytes(self.device, self.position.workers_per_host)

    def _has_memory_for_residuals(self, fmt: TileFormat) -> bool:
        itemsize = get_residual_itemsize(fmt, self.device)
        inside = self.position.workers_per_host
        if self.device.type != "cuda" or self.room < math.inf:
            return fits_host_memory(self.local_numel, itemsize, inside)
        needed = self.local_numel * (itemsize / inside + torch.float32.itemsize)  # with a checkpoint's copy
        return needed <= read_spare_gpu_bytes(self.device, 0.0)


class FormatChooser:
    """Observes one ``HostMean``, and sets its format.

    Args:
        is_elastic: whether its hosts share no process group.

    Attributes:
        choice: the latest one; None until there is one.
        link: that of the latest choice.
    """

    def __init__(self, mean: HostMean, is_elastic: bool) -> None:
        self._mean = mean
        self._is_auto = mean.configured == formats.AUTO_FORMAT
        self.chooser = Chooser(self, Lookout(0 if is_elastic else mean.position.hosts))
        self.choice: Choice | None = None
        self.link: LinkBandwidth | None = None
        self.needs_first_format = self._is_auto
        self._is_chosen = False
        self._needs_compiling = False
        self._announced = ""
        self._created_at = time.perf_counter()
        self._first_forward: float | None = None

    # ---- what the mean calls ----

    @property
    def is_trying(self) -> bool:
        """Whether the format may change in the next few steps."""
        return self.chooser.is_trying

    def restart(self, is_chosen: bool) -> None:
        """Begin again with the mean's present format, which may be an earlier choice."""
        self.chooser.restart()
        self.choice = None
        self.needs_first_format = self._is_auto and not self._mean.chosen
        self._is_chosen = is_chosen
        self._needs_compiling = is_chosen
        self._announced = self._mean.chosen if is_chosen else ""
        self._first_forward = None

    def continue_with(self, chooser: Chooser, averaging: str) -> None:
        """Take over a run that returns from gossip, in a format that its rule has named."""
        self.chooser = chooser
        self.needs_first_format = False
        self._mean.try_format(averaging)

    def record_forward(self) -> None:
        """Note that a training pass begins."""
        self._first_forward = self._first_forward or time.perf_counter()

    def choose_first_format(self) -> None:
        """Before the first mean, take the most exact format that the link carries in a step. Collective.

        So the first steps are cheap on any link, and are the stock job's wherever that may hardly wait.
        """
        self.needs_first_format = False
        gradients = self._read_gradients()
        conditions = gradients.conditions
        candidates = gradients.list_candidates()
        # The first pass has begun, so it is too late for a message at the step's start.
        barred = [not own.is_allowed or formats.count_messages(own.averaging) > 1 for own in candidates]
        rows = self.gather([*(conditions.link or (0.0, False)), self._time_first_passes(), *barred])
        bandwidth, is_lower_bound, seconds, *is_barred = map(max, zip(*rows, strict=True))
        usable = [own for own, flag in zip(candidates, is_barred, strict=True) if not flag]

        # If the script's hook wins, the whole run is the script's own.
        if is_lower_bound or conditions.script_hook:
            first = usable[0]
        elif not bandwidth:
            first = [own for own in usable if own.averaging in formats.AUTO_CHOICES][-1]
        else:
            first = next((own for own in usable if 8 * own.sent_bytes <= bandwidth * seconds), usable[-1])
        self._mean.try_format(first.averaging)

    def _time_first_passes(self) -> float:
        return read_clock_after_device_sync(self.device) - (self._first_forward or self._created_at)

    def _read_gradients(self) -> Gradients:
        mean = self._mean
        conditions = mean.read_conditions()
        sizes = mean.shapes, mean.position, conditions, self.device, mean.local_numel
        return Gradients(*sizes, mean.gradient_dtype, mean.averaging, mean.room)

    def end_step(self) -> None:
        """Note that a mean is complete. Collective in some steps."""
        if self._needs_compiling:  # the format of a checkpoint
            self._needs_compiling = False
            self._mean.compile_if_worthwhile()
        if self._is_auto or not self._mean.adapter_rank:  # subbit's choices all send an adapter alike
            self.chooser.end_step()

    # ---- what the rule calls ----

    @property
    def device(self) -> torch.device:
        """That of the gradients."""
        return self._mean.like.device

    def describe_job(self) -> Job:
        """Return the run as it is now."""
        mean = self._mean
        gradients = self._read_gradients()
        conditions = gradients.conditions
        return Job(
            gradients.describe(mean.averaging),
            conditions.link,
            conditions.planned_steps,
            gradients.count_stock_bytes(),
            is_plain_stock=not conditions.sharded_itemsize,
            is_chosen=self._is_chosen and conditions.is_choice_final,
            may_change=self._is_auto,
            slack=formats.get_allowed_slowdown(mean.configured),
        )

    def list_candidates(self, compute: float, bandwidth: float) -> list[Candidate]:
        """Return the formats, the most exact first."""
        return self._read_gradients().list_candidates(self._mean.configured)

    def switch(self, candidate: Candidate) -> None:
        """Take a format. Its quantizer is compiled only if it wins."""
        self._mean.try_format(candidate.averaging)

    def set_overlap(self, overlaps: bool) -> bool:
        """Send the chunks during the backward pass, or while it stands still."""
        self._mean.overlaps = overlaps
        return True

    def prepare_long_run(self) -> bool:
        """Compile the format's quantizer if that pays, and return whether it did."""
        return self._mean.compile_if_worthwhile()

    def read_waits(self) -> float:
        """Return this process's waits so far."""
        return self._mean.read_waited_seconds()

    def gather(self, values: Sequence[float]) -> Rows:
        """Return the values of each process. Collective."""
        return self._mean.gather_row(values).tolist()

    def measure_link(self) -> LinkBandwidth:
        """Test the link on the gradients' own route. Collective."""
        mean = self._mean
        shards = len(mean.runner.gather_in_shard_group(mean.like))

        def average_(values: Tensor) -> None:
            shard = values[: math.ceil(len(values) / shards)]  # a model's shards share the link
            reducer = QuantizedReducer({"": shard.shape}, None, mean.position, shard.device)
            mean.run(reducer.iter_all_reduce_collectives(chunk, {"": shard}) for chunk in reducer.chunks)
            values[:1] = mean.runner.gather_in_shard_group(values[:1]).mean()

        nbytes = torch.float32.itemsize * self._read_gradients().numel
        return time_link(average_, mean.position.hosts, nbytes, self.device)

    def publish(self, choice: Choice, link: LinkBandwidth) -> None:
        """Record a choice, and print it if it is final and new."""
        self.choice = choice
        self.link = link
        mean = self._mean
        if not choice.is_final:
            return
        mean.chosen = mean.averaging  # also if the run has never left its first format
        conditions = mean.read_conditions()
        if conditions.announces and choice.averaging != self._announced:
            announce(_describe_choice(mean.configured, choice, link, conditions.script_hook))
        self._announced = choice.averaging


def _describe_choice(configured: str, choice: Choice, link: LinkBandwidth, script_hook: str) -> str:
    name = script_hook if script_hook and choice.averaging == formats.PLAIN else choice.averaging
    line = f"{configured} chose {name}: {describe_step(choice, link)}."
    if choice.step_ratio > SAME_LOSS_RATIO:
        line += f" The same loss takes about {choice.step_ratio:g} times the steps."
    if choice.obstacle:
        line += f" The loss below 4 bits was not measured for {choice.obstacle}."
    return line

"""Choose a gradient format once, from the link and the first steps, for ``auto`` and ``subbit``.

Those steps are sent in a format that the link carries in about a step. Each worker then predicts its step in
every candidate, and all decide by the slowest worker's times. To try them instead could take minutes a step
on a slow link, and steps with rows of other lengths differ by more than the formats do.

``auto`` goes below 4 bits only in the jobs that low_bit_rule.py allows. Under ``method=auto``, streamed
gossip is one more candidate.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property, partial
from typing import NamedTuple

import torch
from torch import Tensor, nn

from hf_decentral.sync.allreduce import step_model
from hf_decentral.sync.allreduce.low_bit_rule import SEVERAL_MEANS, find_unmeasured_feature
from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.allreduce.residuals import fits_host_memory, get_residual_itemsize
from hf_decentral.sync.chooser.ranking import (
    SAME_LOSS_RATIO,
    WORTH_MORE_STEPS,
    Choice,
    Cost,
    choose_method,
    rank_methods,
)
from hf_decentral.sync.chooser.step_ratios import Training, estimate_format_ratio
from hf_decentral.sync.chooser.step_timer import StepTimer, TimedStep
from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.sync.codecs.gradients.adapters import find_adapter_rank
from hf_decentral.sync.codecs.gradients.tiles import Shapes, TileFormat, compute_bits_per_element
from hf_decentral.sync.transport.collectives import CollectiveKind, Steps, UncountedRequest, WorkerPosition
from hf_decentral.sync.transport.link_test import measure_link_bandwidth
from hf_decentral.sync.transport.pinned import has_free_host_memory, read_spare_bytes, read_spare_gpu_bytes
from hf_decentral.sync.transport.processes import compute_ring_traffic_factor
from hf_decentral.sync.transport.routes import get_staged_backend
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.log import PREFIX, format_seconds, format_with_unit, print_status

TIMED_STEPS = 4  # of so few, the fastest counts
_LINK_BOUND = 2  # steps of sending, beyond which exact times of the computing hardly change a choice
_FOUR_BITS = formats.AUTO_CHOICES[-1]
_HALF_WIDTH = "bf16"  # the smallest format without residuals
_DDP_BUCKET_BYTES = 25 * 2**20
_ADAM_OF_BITSANDBYTES = "bitsandbytes.optim.adam", "bitsandbytes.optim.adamw"  # modules
_HEADER_BYTES = 350  # of gloo and TCP around one message to one peer, as measured on loopback
_SOCKET_SECONDS_PER_BYTE = 1e-9  # of a processor, to send one byte and receive one
LACK_OF_DISK = "a lack of disk space for its checkpoints"


class StreamOffer(NamedTuple):
    """Streamed gossip's schedule and cost in a run, and what keeps the run from taking it, if anything.

    Attributes:
        obstacle: why gossip cannot run, as a noun phrase.
        doubt: why it may not suit the script, which only the user can know, as a clause.
    """

    averaging: str
    cost: Cost
    obstacle: str = ""
    doubt: str = ""


PredictStream = Callable[["RunConditions", float, float], StreamOffer]
"""Takes the conditions, the seconds of a step's computing and those of its work in int4. Collective."""


class RunConditions(NamedTuple):
    """What a run knows beyond its gradients.

    Attributes:
        link_rate: the bits per second between hosts; 0 to have them measured.
        is_balanced: whether rows move from slower to faster workers.
        has_known_optimizer: whether the step ratios of adapters hold for the run's optimizer and betas.
        can_use_idle_link: whether the start of each step is reported to ``HostMean.send_residuals``.
        step_costs: this worker's recent steps as multiples of an average one, by their tokens; latest first.
        planned_steps: the run's length, or 0 if it is unknown.
        has_adam: whether all optimizers are Adam or AdamW, with betas with which ``split`` was measured.
        optimizer: its name for messages, with any betas that were not measured; empty if it is unknown.
        models: those that the run trains.
        num_optimizers: how many train them.
        can_look_ahead: False if the settings or the script's passes keep the steps from looking ahead.
        has_several_means: whether the script has averaged gradients more than once in a step.
        is_fine_tuning: whether the model was pretrained.
        is_link_fast: whether all gradients cross the link too quickly for its test to time them.
        ring_latency: the seconds for which torch's All-Reduce of a bucket waits for round trips, beyond those
            of the other formats; None unless it sends ``plain``, as it does for DDP.
        stock_itemsize: the bytes of an element in the stock job's All-Reduce; 0 for those of the gradients.
        script_hook: a phrase for the script's compression hook, if that sends ``plain``.
        predict_stream: None unless the run may turn to streamed gossip.
        announces: False under ``method=auto``, where the report says what was chosen.
        began_without_gradients: whether this step began with a pass without gradients, as under PPO.
        has_disk_for_residuals: False if checkpoints with quantization residuals would not fit a disk.
    """

    link_rate: float = 0.0
    is_balanced: bool = False
    has_known_optimizer: bool = False
    can_use_idle_link: bool = False
    step_costs: tuple[float, ...] = ()
    planned_steps: int = 0
    has_adam: bool = False
    optimizer: str = ""
    models: Sequence[nn.Module] = ()
    num_optimizers: int = 1
    can_look_ahead: bool = True
    has_several_means: bool = False
    is_fine_tuning: bool = False
    is_link_fast: bool = False
    ring_latency: float | None = None
    stock_itemsize: float = 0.0
    script_hook: str = ""
    predict_stream: PredictStream | None = None
    announces: bool = True
    began_without_gradients: bool = False
    has_disk_for_residuals: bool = True

    def find_unmeasured_optimizer(self, is_adapter: bool) -> str:
        """Return the optimizer's name if the loss below 4 bits was not measured with it; else nothing."""
        is_measured = self.has_known_optimizer if is_adapter else self.has_adam
        return "" if is_measured else self.optimizer or "an unknown optimizer"

    def find_unmeasured(self, is_adapter: bool) -> str:
        """Return a phrase for what keeps ``auto`` from going below 4 bits; nothing if it may."""
        if self.has_several_means:
            return SEVERAL_MEANS
        feature = find_unmeasured_feature(self.models, self.num_optimizers)
        if not feature and not self.can_look_ahead:
            return "steps that do not look ahead"
        return feature or self.find_unmeasured_optimizer(is_adapter)


@dataclass
class FormatChooser:
    """Makes the choice, between two steps.

    Attributes:
        timer: has timed the steps so far.
        reducers: hold this process's gradients, in the format of those steps.
        run: runs generators of collectives to their end.
        gather_shards: joins a tensor of all processes that share this worker's model.
        conditions: those of the run.
        timed: the format of those steps.
        compiles: tells whether a format will be compiled, if it is chosen.
        rank: that of the adapter, if nothing else is trained; otherwise 0.
    """

    timer: StepTimer
    reducers: Sequence[QuantizedReducer]
    position: WorkerPosition
    run: Callable[[Iterable[Steps]], None]
    gather_shards: Callable[[Tensor], Tensor]
    conditions: RunConditions
    timed: str
    compiles: Callable[[str], bool]
    rank: int = 0

    def __post_init__(self) -> None:
        self._like = self.reducers[0].checksum
        self._shards = len(self.gather_shards(self._like))
        self._numel = sum(sum(reducer.sizes.values()) for reducer in self.reducers)
        self._itemsize = max(dtype.itemsize for dtype in self.timer.dtypes)
        self._stock_bytes = self._numel * (self.conditions.stock_itemsize or self._itemsize)
        self._work: dict[str, float] = {}
        self._plan_chunks = cache(partial(step_model.plan_chunks, self.reducers))

    def choose(self, averaging: str) -> tuple[str, Choice]:
        """Return the best format, and the choice, which is that format or streamed gossip. Collective.

        Both are the same on all workers.
        """
        conditions = self.conditions
        self._is_auto = averaging == formats.AUTO_FORMAT
        bandwidth, steps = self._find_largest([conditions.link_rate, conditions.planned_steps])
        self._bandwidth = bandwidth or self._measure_bandwidth()
        self._training = Training(
            self.position.hosts, steps=int(steps), is_fine_tuning=conditions.is_fine_tuning, rank=self.rank
        )
        stock, computing = self._find_largest(
            [self._predict_unquantized(self._stock_bytes), self._predict_step(formats.PLAIN, 0.0, 0.0)]
        )

        obstacle = ""
        if self._is_auto:
            costs, unmeasured = self._predict_auto_formats(computing)
            best = choose_method(costs)
            if costs[best].step_seconds > WORTH_MORE_STEPS * computing:
                obstacle = unmeasured
        else:
            costs = self._predict(formats.list_choices(averaging))
            best = rank_methods(costs, 1 + formats.get_allowed_slowdown(averaging))[0]

        if conditions.announces:
            announce(
                _describe_choice(averaging, best, costs, self._bandwidth, obstacle, conditions.script_hook)
            )
        cost = costs[best]
        choice = Choice(best, cost.step_seconds, cost.step_ratio, stock, computing, obstacle)
        may_gain = cost.seconds_to_loss > SAME_LOSS_RATIO * computing and not conditions.is_link_fast
        if conditions.predict_stream is not None and may_gain:
            choice = self._weigh_stream(conditions.predict_stream, choice, costs)
        return best, choice

    def _weigh_stream(self, predict: PredictStream, choice: Choice, costs: Mapping[str, Cost]) -> Choice:
        """Return streamed gossip if it beats the formats and the run may take it; else the format."""
        step, _ = self._timed_step
        busy = self._predict_step(formats.PLAIN, 0.0, 0.0) - step.other_waits
        work = self._estimate_work(_FOUR_BITS)
        busy, busy_with_script, work = self._find_largest([busy, busy + step.script_waits, work])
        stream = predict(self.conditions, busy, work)
        # Gossip waits for no token counts or buffers, but the script's own collectives still take the link.
        cost = stream.cost._replace(step_seconds=stream.cost.step_seconds + busy_with_script - busy)

        if choose_method({**costs, stream.averaging: cost}) != stream.averaging:
            return choice
        if stream.obstacle:
            return choice._replace(obstacle=stream.obstacle)
        if stream.doubt:
            gain = costs[choice.averaging].seconds_to_loss / cost.seconds_to_loss
            return choice._replace(gossip_gain=gain, gossip_doubt=stream.doubt)
        return choice._replace(
            averaging=stream.averaging,
            step_seconds=cost.step_seconds,
            step_ratio=cost.step_ratio,
            obstacle="",
            needs_known_loop=True,
        )

    def _predict_auto_formats(self, computing: float) -> tuple[dict[str, Cost], str]:
        """Return the costs of ``auto``'s formats, and what has kept it from going below 4 bits, if anything.

        If the link hides the most exact format, no other is timed, and no weight is searched for masks.
        """
        names: tuple[str, ...] = formats.AUTO_CHOICES
        exact = self._predict(names[:1]) or self._predict(names[1:2])
        hidden = (1 + formats.get_allowed_slowdown(formats.AUTO_FORMAT)) * computing
        if self.conditions.is_link_fast or min(exact.values()).step_seconds <= hidden:
            return exact, ""
        if not self.conditions.has_disk_for_residuals:
            return self._predict([name for name in names if not formats.is_quantized(name)]), LACK_OF_DISK
        unmeasured = self.conditions.find_unmeasured(is_adapter=self.rank > 0)
        if any(self._find_largest([bool(unmeasured)])):
            return self._predict(names), unmeasured or "the script of another worker"
        return self._predict(names + formats.list_choices_below_4_bits(self.rank)), ""

    def _predict(self, names: Sequence[str]) -> dict[str, Cost]:
        """Return the slowest worker's cost in each format that all workers can use."""
        local = [self._predict_format(name) if self._can_use(name) else math.inf for name in names]
        return {
            name: Cost(seconds, estimate_format_ratio(self._training, name))
            for name, seconds in zip(names, self._find_largest(local), strict=True)
            if seconds < math.inf
        }

    def _predict_format(self, name: str) -> float:
        if name == formats.PLAIN and self.conditions.ring_latency is not None:
            return self._predict_unquantized(self._stock_bytes)
        chunks = self._plan_chunks(name)
        transfer = self._compute_transfer_seconds(step_model.count_message_bytes(chunks, name))
        early = self._compute_transfer_seconds(step_model.count_residual_bytes(chunks, name))
        transfer += self._compute_header_seconds(len(chunks))
        if early:
            early += self._compute_header_seconds(sum(chunk.residual_bits > 0 for chunk in chunks))
        step, timed_work = self._timed_step
        work = timed_work if transfer > _LINK_BOUND * step.seconds else self._estimate_work(name)
        return self._predict_step(name, work, transfer, early)

    def _predict_unquantized(self, nbytes: float) -> float:
        """Return the time of a step in which torch's own All-Reduce sends so many bytes."""
        latency = (self.conditions.ring_latency or 0.0) * math.ceil(nbytes / _DDP_BUCKET_BYTES)
        transfer = self._compute_transfer_seconds(nbytes) + latency
        return self._predict_step(formats.PLAIN, self._estimate_socket_work(nbytes), transfer)

    def _compute_transfer_seconds(self, nbytes: float) -> float:
        return 8 * nbytes * self._shards * compute_ring_traffic_factor(self.position.hosts) / self._bandwidth

    def _compute_header_seconds(self, chunks: int) -> float:
        hosts = self.position.hosts
        messages = chunks * self._shards * formats.count_hops_between_hosts(hosts) * (hosts - 1)
        return 8 * _HEADER_BYTES * messages / self._bandwidth

    @cached_property
    def _timed_step(self) -> tuple[TimedStep, float]:
        """An average one of the timed steps, and the work of their format in it. Collective at first."""
        step = self.timer.estimate_average_step(self.conditions.step_costs)
        # The shares may not have settled yet. Once they have, a slow worker hides less of the transfer.
        balanced = 1 / float(self._gather([step.seconds]).reciprocal().mean())
        scale = balanced / step.seconds if self.conditions.is_balanced else 1.0
        return step.scaled(scale), scale * self._estimate_work(self.timed)

    def _predict_step(self, name: str, work: float, transfer: float, early: float = 0.0) -> float:
        """Return this worker's step time, given a format's seconds of work and of its two messages."""
        step, timed_work = self._timed_step
        if early:  # the link is not idle during the script's collectives
            early += step.script_waits
        if name == formats.SPLIT and len(self.reducers) > 1:  # averaged after backward
            return max(step.seconds, early) + work + transfer
        # FSDP2 waits for each module's mean. Only under NCCL does backward go on meanwhile.
        if len(self.reducers) == 1 or (self._like.is_cuda and not get_staged_backend()):
            chunks = self._plan_chunks(name)
            return step_model.predict_step_seconds(step, chunks, timed_work, work, transfer, early)
        stall = max(0.0, early - min(step.ready.values(), default=step.seconds))
        return step.seconds + work + stall + transfer

    def _estimate_work(self, name: str) -> float:
        """Return the seconds in which this worker's device encodes, decodes and sends a step's gradients."""
        if name == formats.PLAIN and self.conditions.ring_latency is not None:
            return self._estimate_socket_work(self._stock_bytes)
        if name not in self._work:
            shapes = step_model.sample_shapes(self._plan_chunks(_FOUR_BITS), is_adapter=self.rank > 0)
            seconds = step_model.measure_work_seconds(self.reducers, shapes, name, self.position)
            if self._like.is_cpu and self.compiles(name):  # the gain was measured only there
                seconds *= formats.parse_format(name).row.compiled_time
            if formats.resolve_look_ahead_setting(name, None):
                seconds += self._look_ahead_seconds
            nbytes = step_model.count_message_bytes(self._plan_chunks(name), name)
            nbytes += step_model.count_residual_bytes(self._plan_chunks(name), name)
            self._work[name] = seconds + self._estimate_socket_work(nbytes)
        return self._work[name]

    @cached_property
    def _look_ahead_seconds(self) -> float:
        return step_model.measure_look_ahead_seconds(self._numel, self._like.device)

    def _estimate_socket_work(self, nbytes: float) -> float:
        copies = compute_ring_traffic_factor(self.position.hosts) / self.position.workers_per_host
        return _SOCKET_SECONDS_PER_BYTE * copies * nbytes if self._like.is_cpu else 0.0

    def _can_use(self, name: str) -> bool:
        fmt = step_model.build_wire_format(name)[0]
        if name == formats.PLAIN and self.conditions.ring_latency is None:
            return self.timer.dtypes != {torch.bfloat16}  # for those, bf16 is as exact in half the bytes
        if fmt is None:
            return True
        if formats.count_messages(name) > 1 and not self.conditions.can_use_idle_link:
            return False
        if name == formats.SPLIT and not step_model.count_residual_bytes(self._plan_chunks(name), name):
            return False  # all matrices are too thin for it
        if self._is_auto and name in formats.DENSE_CHOICES and not self._has_memory_to_look_ahead(fmt):
            return False
        has_memory = formats.is_quantized(self.timed) or self._has_memory_for_residuals(fmt)
        return has_memory and fmt.runs_on(self._like.device)

    def _has_memory_to_look_ahead(self, fmt: TileFormat) -> bool:
        needed: float = formats.SPLIT_BYTES_PER_ELEMENT * self._numel
        if not has_free_host_memory(needed):  # an optimizer may be offloaded to the host
            return False
        if not self._like.is_cuda:
            return True
        itemsize = get_residual_itemsize(fmt, self._like.device)
        if itemsize <= self.reducers[0].options.room and not formats.is_quantized(self.timed):
            needed += self._numel * itemsize / self.position.workers_per_host  # not in the peak so far
        return needed <= read_spare_bytes(self._like.device, self.position.workers_per_host)

    def _has_memory_for_residuals(self, fmt: TileFormat) -> bool:
        device = self._like.device
        itemsize = get_residual_itemsize(fmt, device)
        inside = self.position.workers_per_host
        if device.type != "cuda" or self.reducers[0].options.room < math.inf:
            return fits_host_memory(self._numel, itemsize, inside)
        needed = self._numel * (itemsize / inside + torch.float32.itemsize)  # with the copy for a checkpoint
        return needed <= read_spare_gpu_bytes(device, 0.0)

    def _measure_bandwidth(self) -> float:
        def average_(values: Tensor) -> None:
            shard = values[: math.ceil(len(values) / self._shards)]  # a model's shards share the link
            reducer = QuantizedReducer({"": shard.shape}, None, self.position, shard.device)
            self.run(reducer.iter_all_reduce_collectives(chunk, {"": shard}) for chunk in reducer.chunks)
            values[:1] = self.gather_shards(values[:1]).mean()

        (size,) = self._find_largest(
            [step_model.count_message_bytes(self._plan_chunks(formats.PLAIN), formats.PLAIN)]
        )
        link = measure_link_bandwidth(average_, self.position.hosts, int(size), self._like.device)
        return link.bits_per_second

    def _find_largest(self, values: Sequence[float]) -> list[float]:
        """Return the maximum of each number over all processes."""
        return self._gather(values).amax(0).tolist()

    def _gather(self, values: Sequence[float]) -> Tensor:
        return self.gather_shards(gather_rows(self._like.new_tensor([values]), self.position, self.run))


class TimedFormat(NamedTuple):
    """The format of ``auto``'s timed steps, and whether they wait so long that one must suffice."""

    name: str
    is_link_bound: bool = False


def choose_timed_format(
    shapes: Shapes,
    conditions: RunConditions,
    position: WorkerPosition,
    gather: Callable[[Tensor], Tensor],
    like: Tensor,
    step_seconds: float,
) -> TimedFormat:
    """Return the format of ``auto``'s timed steps: the most exact that takes the link at most a step.

    So those steps are cheap on any link, and are the stock job's if the link hides All-Reduce. Collective.

    Args:
        gather: returns a row of every process.
        like: has the gradients' device and dtype.
        step_seconds: for how long this process has computed in a step.
    """

    def find_largest(*values: float) -> list[float]:
        return gather(like.new_tensor([values], dtype=torch.float32)).amax(0).tolist()

    bandwidth, step_seconds, needs_more_steps = find_largest(
        conditions.link_rate, step_seconds, conditions.began_without_gradients
    )
    if not bandwidth and not conditions.script_hook:
        return TimedFormat(_FOUR_BITS if conditions.has_disk_for_residuals else _HALF_WIDTH)
    numel = sum(map(math.prod, shapes.values()))
    carried_bits = bandwidth * step_seconds / (numel * compute_ring_traffic_factor(position.hosts))
    plain_bits = 8.0 * torch.float32.itemsize
    if conditions.ring_latency is not None:
        plain_bits = 8 * (conditions.stock_itemsize or like.itemsize)
    if conditions.is_link_fast or carried_bits >= plain_bits:
        return TimedFormat(formats.PLAIN)
    if conditions.script_hook:  # if it wins, the whole run is the script's own
        return TimedFormat(formats.PLAIN, plain_bits > _LINK_BOUND * carried_bits and not needs_more_steps)
    if not conditions.has_disk_for_residuals:  # a checkpoint may be saved before the choice
        return TimedFormat(_HALF_WIDTH, 8 * torch.bfloat16.itemsize > _LINK_BOUND * carried_bits)

    is_adapter = find_adapter_rank(shapes) > 0
    smallest = formats.list_choices_below_4_bits(is_adapter)[-1]
    is_ruled_out = bool(conditions.find_unmeasured(is_adapter))
    is_ruled_out |= not formats.build_format(smallest).runs_on(like.device)
    (stays_at_4_bits,) = find_largest(is_ruled_out)
    workers = position.hosts * position.workers_per_host

    def count_bits(name: str) -> float:
        return compute_bits_per_element(shapes, workers, formats.build_format(name))

    name = _FOUR_BITS if stays_at_4_bits or carried_bits >= count_bits(_FOUR_BITS) else smallest
    return TimedFormat(name, count_bits(name) > _LINK_BOUND * carried_bits and not needs_more_steps)


def are_known_optimizers(kinds: Sequence[type]) -> bool:
    """Return whether the step ratios of adapters hold for these classes. A subclass may take another step."""
    adams = torch.optim.Adam, torch.optim.AdamW
    return bool(kinds) and all(kind in adams or kind.__module__ in _ADAM_OF_BITSANDBYTES for kind in kinds)


def gather_rows(row: Tensor, position: WorkerPosition, run: Callable[[Iterable[Steps]], None]) -> Tensor:
    """Return every worker's ``row``, a tensor ``[1, columns]``. Collective."""
    rows = row.new_empty(position.hosts * position.workers_per_host, row.shape[1])

    def exchange() -> Steps:
        received = yield UncountedRequest(CollectiveKind.GATHER, row)
        if position.workers_per_host > 1:
            received = yield UncountedRequest(CollectiveKind.GATHER_INSIDE, received)
        rows.copy_(received)

    run([exchange()])
    return rows


def _describe_choice(
    averaging: str, chosen: str, costs: Mapping[str, Cost], bandwidth: float, obstacle: str, script_hook: str
) -> str:
    def label(name: str) -> str:
        return script_hook if script_hook and name == formats.PLAIN else name

    times = ", ".join(f"{format_seconds(cost.step_seconds)} in {label(name)}" for name, cost in costs.items())
    rate = format_with_unit(bandwidth, "bit/s")
    line = f"{averaging} chose {label(chosen)}: at {rate} a step would take about {times}."
    if costs[chosen].step_ratio > SAME_LOSS_RATIO:
        line += f" The same loss takes about {costs[chosen].step_ratio:g} times the steps."
    if obstacle:
        line += f" The loss below 4 bits was not measured for {obstacle}."
    return line


def announce(line: str) -> None:
    """Print a line once in each terminal of the run."""
    if os.environ.get("LOCAL_RANK", "0") == "0" and not read_launch_info().attached:
        print_status(f"{PREFIX} {line}")

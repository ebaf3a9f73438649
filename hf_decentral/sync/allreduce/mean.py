"""The one object between those who have gradients and the wire.

DDP's hook, FSDP2's hook (hooks.py), a lighthouse's hooks (job/elastic/gradient_mean.py)
    |   plan once; in each step begin, submit as gradients arrive, wait, finish_step
HostMean    which chunks are ready; the format; residuals and their checkpoints
    |   for each chunk a generator of collectives (reduction.py)
runner      CollectivePipeline, with or without a lighthouse
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from hf_decentral.errors import SettingsError
from hf_decentral.migrations.tensors import split_buffer_residual
from hf_decentral.sync.allreduce.choice import (
    TIMED_STEPS,
    FormatChooser,
    RunConditions,
    announce,
    choose_timed_format,
    gather_rows,
)
from hf_decentral.sync.allreduce.low_bit_rule import MASKS, SEVERAL_MEANS, MaskDetector, MeanCounter
from hf_decentral.sync.allreduce.reduction import QuantizedReducer, get_param_name_from_state_key
from hf_decentral.sync.allreduce.residuals import fits_host_memory, get_residual_itemsize
from hf_decentral.sync.allreduce.small_models import ChunkOptions
from hf_decentral.sync.allreduce.solver_handles import create_solver_handles
from hf_decentral.sync.allreduce.step_model import build_wire_format
from hf_decentral.sync.chooser.ranking import Choice
from hf_decentral.sync.chooser.step_timer import StepTimer
from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.sync.codecs.gradients.adapters import find_adapter_rank
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk, Shapes, TileFormat
from hf_decentral.sync.replicas.step_listeners import add_step_listener
from hf_decentral.sync.transport.collectives import CollectivePipeline, Steps
from hf_decentral.sync.transport.pinned import WIDE_MEMORY_MARGIN, read_spare_gpu_bytes
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.utils.log import warn_once

MIN_ELEMENTS_TO_COMPILE = 1 << 25  # gradient elements per process; with fewer, compiling does not pay off
# Steps times elements, from which a compiled quantizer saves more time than compiling it takes.
_BREAK_EVEN_ELEMENTS = {"cpu": 1e10, "cuda": 1e11}
# Per parameter. Freed buckets save 2 bytes or 4, and plain torch's temporaries need the other 2.
_BYTES_OF_FREED_BUCKETS = 2
_BYTES_LEFT_FREE = 1
_STEPS_BEFORE_PLACING = 2  # the first allocates the optimizer's state only at its end
_WITHOUT_RESIDUALS = "bf16"
_FALLBACK = formats.AUTO_CHOICES[-1]  # it keeps zeros, and sends next to nothing late
_COPY_ELEMENTS = 1 << 20  # elements of a kept residual that are brought to the device at a time
# Checkpoint keys: before the configured format, before a unit's name, and after a parameter's name.
_FORMAT = ":format after "
_TURN = ":turn of "
_CARRIED = ":0:carried"


class HostMean:
    """Replaces flat gradients by their mean over all workers, in place.

    A *unit* is a set of gradients that are planned together: a full model, named "", or a module of FSDP2.

    A GPU's residuals begin in the host's memory, if they fit there. They move to the GPU for good if the
    first steps leave ample memory, or the memory that freed buckets have saved.

    Args:
        averaging: the gradient format between hosts.
        runner: runs the collectives.
        in_order: send the chunks in a fixed order, for hosts whose gradients may arrive in different orders.
        compiles: compile the quantizers of a large model.

    Attributes:
        averaging: the current format.
        chosen: the format that has replaced the configured one, or an empty string.
        choice: what ``auto`` or ``subbit`` has chosen in this run, and why; None until then.
        get_conditions: is asked when a format is chosen or compiled.
        reducers: each unit's chunks and residuals.
        passes: how often the gradients have been averaged.
    """

    def __init__(
        self, averaging: str, runner: CollectivePipeline, in_order: bool = False, compiles: bool = True
    ) -> None:
        self._runner = runner
        self._in_order = in_order
        self._compiles = compiles
        # Only a default group with NCCL shows that all workers have GPUs, and elastic hosts share none.
        self._may_have_cpu_peers = in_order or "nccl" not in dist.get_backend_config()
        self._configured = averaging
        # The format of the steps that are timed for a choice. Under auto it follows the link.
        self._initial = formats.PLAIN if averaging == formats.AUTO_FORMAT else averaging
        self._has_memory_for_residuals = True
        self._room = math.inf  # see ChunkOptions
        self._saved_bytes = 0  # per parameter, compared with the stock job
        self._steps = 0  # of an optimizer, since the room was set
        self._is_new_step = False
        self._is_placed = True
        self._rank = 0
        self._shapes: Shapes = {}
        self._has_first_format = self._has_seen_forward = False
        self._step_began = time.perf_counter()
        self.choice: Choice | None = None
        self.get_conditions: Callable[[], RunConditions] = RunConditions
        self.get_other_waits: Callable[[], float] = float
        self._format: TileFormat | None
        self._timer: StepTimer | None
        self._select_format(None)
        if caution := formats.get_loss_warning(averaging):
            warn_once(caution)
        self.reducers: dict[str, QuantizedReducer] = {}
        self._plans: dict[str, tuple[Shapes, torch.device, int]] = {}
        self._turns: Counter[str] = Counter()  # by unit
        self._stored: dict[str, Tensor] = {}  # residuals that no reducer holds
        self._carried: dict[str, Tensor] = {}  # an earlier format's residuals, sent with the next gradient
        self._accumulated: dict[str, Tensor] = {}
        self._has_averaged = self._warned_of_optimizer = False
        self._counter = MeanCounter()
        self._masks = MaskDetector()
        self.passes = 0
        self._has_finished_pass = True
        self._sent_residuals: set[str] = set()  # the units that have, since their last mean began
        # Of the unit in progress:
        self._unit = ""
        self._gradients: dict[str, Tensor] = {}
        self._unsent: list[GradientChunk] = []
        self._preparations: list[Callable[[], object]] = []

    def set_model_shapes(self, shapes: Shapes) -> None:
        """Take the full model's shapes, which are the same on all processes, before the first plan."""
        self._rank = find_adapter_rank(shapes)
        self._shapes = shapes
        self._select_format(self.chosen or None)

    def change_model_shapes(self, shapes: Shapes, numel: int) -> None:
        """Plan a full model again, whose trained parameters have changed. If their number has more than
        doubled, ``auto`` chooses again, since a format that suits a head may take minutes for all layers.
        """
        (_, device, numel_before) = self._plans[""]
        before = self._format
        self._rank = find_adapter_rank(shapes)
        self._shapes = shapes
        # Before the first mean, a chosen format is that of a checkpoint, which had these parameters.
        if self._configured == formats.AUTO_FORMAT and numel > 2 * numel_before and self._has_averaged:
            self._has_first_format = False
            self.choice = None
            self._select_format(None)
            self._replan(before, self._initial)
        else:
            self._select_format(self.chosen or None)  # forgets the steps that were timed
        self.choose_residual_device(numel, device)
        self.plan(shapes, device, numel)

    def choose_residual_device(self, numel: int, device: torch.device) -> bool:
        """Decide where the residuals of ``numel`` gradient elements begin. Return whether the host has
        the memory for them.
        """
        inside = self._runner.position.workers_per_host
        fmt, _ = build_wire_format(self.averaging)
        fits_host = fits_host_memory(numel, get_residual_itemsize(fmt, device), inside)
        may_offload = fits_host and device.type == "cuda"
        self._room = 0 if may_offload else math.inf
        self._is_placed = not may_offload
        self._steps = 0
        return fits_host

    def check_memory(self, numel: int, like: Tensor, frees_buckets: bool = False) -> None:
        """Decide, before the first plan, where the residuals of ``numel`` gradient elements go. If a host
        lacks the memory, ``auto`` times its steps without any on all workers. Collective.

        Args:
            frees_buckets: whether this job holds one copy of the gradients less than the stock job.
        """
        self._saved_bytes = _BYTES_OF_FREED_BUCKETS if frees_buckets else 0
        fits_host = self.choose_residual_device(numel, like.device)
        if like.is_cuda:
            add_step_listener(self)
        self._reserve_solver_handles(like.device)  # FSDP2 plans only during backward
        if self._configured != formats.AUTO_FORMAT or self._runner.position.hosts == 1:
            return
        row = like.new_tensor([[fits_host]], dtype=torch.float32)
        rows = self._gather_from_processes(row, self._runner.gather_in_shard_group)
        self._has_memory_for_residuals = bool(rows.all())

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """Count the first optimizer that steps after a mean."""
        if self._is_new_step:
            self._steps += 1
        self._is_new_step = False

    def _place_residuals(self, device: torch.device) -> None:
        """After a mean, give the residuals the memory that whole steps have left. Each process does so once,
        and alone.
        """
        self._is_new_step = True
        if self._is_placed or self._steps < _STEPS_BEFORE_PLACING:
            return
        self._is_placed = True
        numel = sum(sum(reducer.sizes.values()) for reducer in self.reducers.values())
        ample = read_spare_gpu_bytes(device, WIDE_MEMORY_MARGIN) / max(1, numel)
        # The stock job needs the saved bytes too, so they need no margin. But this job may fit only by them.
        spare = read_spare_gpu_bytes(device, 0.0) / max(1, numel)
        saved = min(self._saved_bytes, spare - _BYTES_LEFT_FREE)
        self._room = max(ample, saved) * self._runner.position.workers_per_host
        for reducer in self.reducers.values():
            reducer.widen_room(self._room)

    def _gather_from_processes(self, row: Tensor, gather_shards: Callable[[Tensor], Tensor]) -> Tensor:
        return gather_shards(gather_rows(row, self._runner.position, partial(self._run, row)))

    def _reserve_solver_handles(self, device: torch.device) -> None:
        """Reserve the GPU solver's handles, which the formats below 4 bits need.

        ``auto`` may time those formats even where it cannot choose them.
        """
        position = self._runner.position
        if formats.is_gradient_only(self.averaging) and device.type == "cuda" and position.hosts > 1:
            # Autograd's thread needs them, and those of the pipeline that may encode.
            create_solver_handles(device, 1 + (position.workers_per_host > 1) + (position.hosts > 2))

    def _run(self, like: Tensor, reductions: Iterable[Steps]) -> None:
        for collectives in reductions:
            self._runner.submit(collectives, like)
        self._runner.wait()

    def plan(self, shapes: Shapes, device: torch.device, numel: int, unit: str = "") -> None:
        """Split a unit's gradients into chunks, for a model of ``numel`` elements. Residuals of an earlier
        plan are kept, also those of parameters that this one leaves out.
        """
        if unit in self._sent_residuals:
            self._runner.wait(recurs=False)
        if unit in self.reducers:
            _add_by_name(self._stored, self.reducers.pop(unit).copy_residuals())
        self._plans[unit] = shapes, device, numel
        reducer = self._build_reducer(unit)
        split_buffer_residual(self._stored, unit, shapes)
        if shapes.keys() & self._stored.keys():
            self._stored = reducer.load_residuals(self._stored)

    def _build_reducer(self, unit: str) -> QuantizedReducer:
        (shapes, device, numel) = self._plans[unit]
        position = self._runner.position
        splits = not self._in_order and not unit  # FSDP2 hands over all of a unit at once
        options = ChunkOptions(splits, self._may_have_cpu_peers, self._room)
        self.reducers.pop(unit, None)  # frees its residuals first
        self._sent_residuals.discard(unit)
        self._reserve_solver_handles(device)
        reducer = QuantizedReducer(shapes, self._format, position, device, numel, self._dtype, options)
        self.reducers[unit] = reducer
        if self._should_compile(unit, self.averaging):
            reducer.compile_quantizers()
        if self._in_order:
            order = {name: index for index, name in enumerate(shapes)}
            reducer.chunks.sort(key=lambda chunk: max(order[part.name] for part in chunk.parts))
        return reducer

    def _should_compile(self, unit: str, averaging: str) -> bool:
        """Return whether compiling a format's quantizers shortens the run. Without a length, it is long."""
        _, device, numel = self._plans[unit]
        if self._rank:  # it would stall the start, and saves little beside the frozen model's passes
            return False
        if averaging == formats.AUTO_FORMAT:  # it may choose no quantizer
            return False
        if not self._compiles or numel < MIN_ELEMENTS_TO_COMPILE or device.type not in _BREAK_EVEN_ELEMENTS:
            return False
        if device.type == "cpu" and formats.parse_format(averaging).row.compiled_time == 1:
            return False
        if device.type == "cuda" and self._format and self._format.fused_quantizer:
            return False  # its kernels are in Triton, which torch.compile would need too
        steps = self.get_conditions().planned_steps
        return not steps or steps * numel >= _BREAK_EVEN_ELEMENTS[device.type]

    # ---- a step ----

    def record_forward(self) -> None:
        """Note that a training pass begins. The first format is chosen by the time since the first one."""
        if not self._has_seen_forward:
            self._has_seen_forward = True
            self._step_began = time.perf_counter()

    def send_residuals(self, unit: str | None = None) -> None:
        """Start to send one or all units' residuals, if the format does so and this step has not yet.

        The link is idle until the last backward pass, so call it when a step begins; :meth:`begin` does
        otherwise. Their mean is added to that of the same step's gradients.
        """
        if formats.count_messages(self.averaging) == 1:
            return
        units = list(self.reducers) if unit is None else [unit]
        for name in units:
            if name not in self._sent_residuals:
                self._sent_residuals.add(name)
                reducer = self.reducers[name]
                for chunk in reducer.list_residual_chunks():
                    # Without its size, since a limit on the bytes in flight would stall the forward pass.
                    self._runner.submit(reducer.iter_residual_collectives(chunk), reducer.checksum)

    def begin(self, unit: str = "") -> None:
        """Expect each of a unit's gradients once."""
        if self._has_finished_pass:
            self._has_finished_pass = False
            self._check_masks()
        self.send_residuals(unit)
        self._sent_residuals.discard(unit)
        self._has_averaged = True
        reducer = self.reducers[unit]
        reducer.turn = self._turns[unit]
        self._turns[unit] += 1
        self._unit = unit
        self._gradients = {}
        self._unsent = reducer.chunks
        self._preparations = []

    def submit(self, gradients: Mapping[str, Tensor], fill: Callable[[], object] | None = None) -> None:
        """Take some gradients, and start to average every chunk that they complete.

        Args:
            fill: writes their values, in the background before the next chunk is read.
        """
        if self._timer is not None:
            self._timer.record_gradients(gradients)
        if fill is None:
            self._add_backlog(gradients)
        else:
            self._preparations += [fill, partial(self._add_backlog, gradients)]
        self._gradients.update(gradients)
        reducer = self.reducers[self._unit]
        chunks = iter(self._unsent)
        self._unsent = []
        for chunk in chunks:
            if all(part.name in self._gradients for part in reversed(chunk.parts)):
                collectives = reducer.iter_all_reduce_collectives(chunk, self._gradients)
                nbytes = reducer.count_bytes_in_flight(chunk)
                self._runner.submit(_run_after(self._preparations, collectives), reducer.checksum, nbytes)
                self._preparations = []
            else:
                self._unsent += [chunk, *chunks] if self._in_order else [chunk]

    def accumulate(self, gradients: Mapping[str, Tensor]) -> None:
        """Keep a copy of gradients, to be added to those that are submitted next."""
        for name, gradient in gradients.items():
            self._accumulated[name] = gradient.float() + self._accumulated.get(name, 0.0)

    def flush_into(self, get_gradients: Callable[[], Mapping[str, Tensor]]) -> None:
        """Add what remains of residuals to these flat gradients, which the caller averages itself."""
        self._has_averaged = True
        if self._timer is not None or self._stored or self._carried:
            gradients = get_gradients()
            self._add_backlog(gradients)
            if self._timer is not None:
                self._timer.record_gradients(gradients)

    def finish_flushed_step(self, means: Sequence[torch.futures.Future[Tensor]]) -> None:
        """End a step whose gradients the caller averages. If it is timed, wait for these. Collective."""
        if self._timer is None:
            self._step_began = time.perf_counter()
            return
        reducer = self.reducers[""]
        with self._timer.pause(reducer.checksum.device):
            for mean in means:
                reducer.checksum.add_(mean.wait().sum(dtype=torch.float32))
        self.finish_step()

    def _add_backlog(self, gradients: Mapping[str, Tensor]) -> None:
        for kept in (self._stored, self._accumulated, self._carried):
            for name in gradients.keys() & kept.keys():
                # The mean of an unused parameter may be discarded.
                if kept is not self._carried or gradients[name].any():
                    _add_across_devices(gradients[name], kept.pop(name))

    def wait(self) -> dict[str, Tensor]:
        """Wait for the chunks in flight, and return the gradients submitted since :meth:`begin`."""
        self._runner.wait()
        gradients = self._gradients
        self._gradients = {}
        return gradients

    def finish_step(
        self,
        gather_shards: Callable[[Tensor], Tensor] = lambda local: local,
        while_planning: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        """Reset the residuals if a mean overflowed, and let a format that measures choose. Collective.

        Args:
            gather_shards: joins a tensor of all processes that share this worker's model.
            while_planning: the context of a change of format, which may compile for a minute.
        """
        self.passes += 1
        self._step_began = time.perf_counter()
        self._has_finished_pass = True
        local = [reducer.checksum for reducer in self.reducers.values()]
        checksums = gather_shards(local[0] if len(local) == 1 else torch.stack(local).sum(0))
        if self._timer is not None or self._is_below_4_bits:
            self._counter.count_mean(checksums)
        for unit in self.reducers:  # a name for a reducer would keep its residuals through a change of format
            self.reducers[unit].finish_step(checksums)
        self._place_residuals(checksums.device)
        if self._timer is None:
            self._check_optimizer(while_planning)
            return
        timer = self._timer
        timer.finish_step(local[0].device)
        is_done = timer.count >= TIMED_STEPS
        if timer.count == 1 and self.averaging == formats.AUTO_FORMAT:  # the first step may have compiled
            (step,) = timer.steps
            like = local[0].to(max(timer.dtypes, key=lambda dtype: dtype.itemsize))
            is_done = self._fit_timed_format(like, step.seconds - step.other_waits, gather_shards)
        if is_done:
            best, self.choice = self._choose_format(timer, gather_shards)
            with while_planning():
                self.set_format(best)

    @property
    def sent_format(self) -> str:
        """The format on the wire, also before ``auto`` has chosen."""
        return self._initial if self.averaging == self._configured else self.averaging

    @property
    def _is_below_4_bits(self) -> bool:
        bits = formats.parse_format(self.sent_format).row.bits
        return bits is not None and bits < 4 and self._runner.position.hosts > 1

    def _check_optimizer(self, while_planning: Callable[[], AbstractContextManager[object]]) -> None:
        """Warn of ``split`` with an unproven optimizer. ``auto`` leaves any format below 4 bits then, which
        a checkpoint may have brought, or which it chose before a schedule changed the betas.
        """
        is_chosen = self._configured == formats.AUTO_FORMAT and self._is_below_4_bits
        if not (is_chosen or (self.averaging == formats.SPLIT and not self._warned_of_optimizer)):
            return
        conditions = self.get_conditions()
        if not conditions.optimizer or not conditions.find_unmeasured_optimizer(is_adapter=self._rank > 0):
            return
        self._warned_of_optimizer = True
        advice = f"auto continues in {_FALLBACK}." if is_chosen else f"Compare it with that in {_FALLBACK}."
        warn_once(
            f"The loss in {self.averaging} is proven only for {formats.PROVEN_OPTIMIZERS}, not for "
            f"{conditions.optimizer}. {advice}"
        )
        if is_chosen:
            with while_planning():
                self.set_format(_FALLBACK)

    def record_optimizer_step(self) -> None:
        """Count a step. A script that keeps averaging several times in one leaves ``split``, which would
        apply most of a mean that it discards. Under ``auto`` it leaves any format below 4 bits.
        """
        self._counter.count_step()
        if self._timer is not None:
            self._timer.record_optimizer_step()
        if not (self._counter.is_repeated and self._is_below_4_bits):
            return
        if self._configured in (formats.AUTO_FORMAT, formats.SPLIT):
            announce(
                f"The run continues in {_FALLBACK}, since {self.sent_format} does not suit {SEVERAL_MEANS}. "
                "If it accumulates gradients, run the passes inside accelerator.accumulate(model)."
            )
            self.set_format(_FALLBACK)

    def watch_gradient_hooks(self, params: Iterable[Tensor]) -> None:
        """Look for masks among the script's hooks on these parameters, if the format would lose them."""
        if self._is_below_4_bits:
            self._masks.watch_hooks(params, is_adapter=self._rank > 0)

    def _check_masks(self) -> None:
        """Keep a mask from being lost: ``auto`` continues in 4 bits, and a named format is refused."""
        if not self._is_below_4_bits:
            return
        for model in self.get_conditions().models:
            self.watch_gradient_hooks(model.parameters())
        if self._configured != formats.AUTO_FORMAT:
            if self._masks.has_seen_mask:
                raise SettingsError(
                    f"averaging={self._configured!r} was given to a script whose hook masks a gradient",
                    "a format below 4 bits has no zero, so it would train the masked weights",
                    f"choose averaging='auto' or {_FALLBACK!r}, or mask the gradients after backward",
                )
        elif self._masks.has_seen_mask or self._masks.has_hook_on_pruned_weights:
            announce(f"The run continues in {_FALLBACK}, since {self.sent_format} does not suit {MASKS}.")
            self.set_format(_FALLBACK)
            self._carried = {}  # the residuals were not masked

    # ---- the format ----

    @property
    def needs_first_format(self) -> bool:
        """Whether :meth:`choose_first_format` has yet to communicate."""
        is_timing = self.averaging == formats.AUTO_FORMAT and self._timer is not None
        return is_timing and not self._has_first_format

    def choose_first_format(
        self, like: Tensor, gather_shards: Callable[[Tensor], Tensor] = lambda local: local
    ) -> None:
        """Fit ``auto``'s first steps to the link, before their first mean. Collective there.

        Args:
            like: has the gradients' device and dtype.
        """
        if self.needs_first_format:
            self._has_first_format = True
            seconds = read_clock_after_device_sync(like.device) - self._step_began
            self._fit_timed_format(like, seconds, gather_shards)

    def _fit_timed_format(
        self, like: Tensor, step_seconds: float, gather_shards: Callable[[Tensor], Tensor]
    ) -> bool:
        """Send the next steps in the format that suits the link. Return whether the last one suffices."""
        gather = partial(self._gather_from_processes, gather_shards=gather_shards)
        position = self._runner.position
        name, is_link_bound = choose_timed_format(
            self._shapes, self._read_conditions(), position, gather, like, step_seconds
        )
        if formats.is_quantized(name) and not self._has_memory_for_residuals:
            name = _WITHOUT_RESIDUALS
        if name == self._initial:
            return is_link_bound
        before = self._format
        self._initial = name
        self._format, self._dtype = build_wire_format(name)
        self._replan(before, name)
        if self._timer is not None:
            self._timer.steps.clear()  # they include another format's work
        return False

    def set_format(self, averaging: str) -> None:
        """Change the format, keeping all residuals. Every worker must do so between the same two steps."""
        if self._sent_residuals:  # the reducers must not be replaced while they send
            self._runner.wait(recurs=False)
            self._sent_residuals.clear()
        before = self._format
        self._select_format(averaging)
        self._replan(before, averaging)

    def _replan(self, before: TileFormat | None, averaging: str) -> None:
        """Move the residuals from the format ``before`` to the current one, whose name is ``averaging``."""
        if before is not None and self._format == before:
            for unit in self._plans:
                if self._should_compile(unit, self.averaging):
                    self.reducers[unit].compile_quantizers()
            return
        rest = self._stored
        self._stored = {}
        for unit in self._plans:
            if before is not None:
                _add_by_name(rest, self.reducers.pop(unit).copy_residuals())
            reducer = self._build_reducer(unit)
            # From 4 bits up, a residual of a coarser format would be dropped as that of a spike.
            if formats.is_gradient_only(averaging):
                rest = reducer.load_residuals(rest, estimates_state=False)
        residuals = {key: x for key, x in rest.items() if not get_param_name_from_state_key(key) and x.any()}
        # On the CPU, since the next step's activations may need the device's memory.
        _add_by_name(self._carried, {name: x.cpu() for name, x in residuals.items()})

    def _select_format(self, chosen: str | None) -> None:
        name = self._configured if chosen is None else chosen
        formats.check_all_reduce_averaging(name)
        self._format, self._dtype = build_wire_format(self._initial if name == self._configured else name)
        self.averaging = name
        self.chosen = chosen or ""
        runner = self._runner
        is_settled = formats.uses_adapter_format(name, self._rank)  # its choices send an adapter alike
        measures = formats.list_choices(name) and runner.position.hosts > 1 and not is_settled
        self._timer = StepTimer(lambda: runner.waited_seconds, self.get_other_waits) if measures else None

    def _read_conditions(self) -> RunConditions:
        conditions = self.get_conditions()
        # Where steps are not reported, as under a lighthouse, all means would seem to belong to one.
        if not conditions.can_use_idle_link:
            return conditions
        has_several = self._counter.steps_with_several > 0 or self._counter.has_several_in_this_step()
        return conditions._replace(has_several_means=has_several)

    def _choose_format(
        self, timer: StepTimer, gather_shards: Callable[[Tensor], Tensor]
    ) -> tuple[str, Choice]:
        reducers = list(self.reducers.values())
        run = partial(self._run, reducers[0].checksum)
        chooser = FormatChooser(
            timer,
            reducers,
            self._runner.position,
            run,
            gather_shards,
            self._read_conditions(),
            self.sent_format,
            partial(self._should_compile, self._unit),
            self._rank,
        )
        return chooser.choose(self.averaging)

    # ---- checkpoints ----

    def state_dict(self) -> dict[str, Tensor]:
        """Return this process's residuals by parameter name, and any other state under keys with a colon."""
        reducers = self.reducers.values() if self._format else ()
        state = {key: x for reducer in reducers for key, x in reducer.copy_residuals().items()}
        for kept, suffix in ((self._stored, ""), (self._accumulated, ""), (self._carried, _CARRIED)):
            _add_by_name(state, {name + suffix: x.clone() for name, x in kept.items()})
        if self._format and self._format.takes_turn:
            state |= {_TURN + unit: torch.tensor([turn]) for unit, turn in self._turns.items()}
        return state | encode_choice(self._configured, self.chosen)

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Restore what :meth:`state_dict` returned. A change of format is restored only if both runs were
        configured with the same one.

        Raises:
            CheckpointError: a residual of another size than its parameter.
        """
        # The signs that split has sent ahead are sent again, from the new residuals.
        if self.averaging == formats.SPLIT and self._sent_residuals:
            self._sent_residuals.clear()
            self._runner.wait(recurs=False)

        before = self.averaging
        self._select_format(decode_choice(self._configured, state) or None)
        self._has_first_format = self._has_seen_forward = False
        self.choice = None
        rest = {key: x for key, x in state.items() if not key.startswith(":") and not key.endswith(_CARRIED)}
        for unit in self._plans:
            reducer = self.reducers[unit] if self.averaging == before else self._build_reducer(unit)
            rest = reducer.load_residuals(rest)
        self._stored = rest
        self._accumulated = {}
        self._carried = {key.removesuffix(_CARRIED): x for key, x in state.items() if key.endswith(_CARRIED)}
        turns = {key.removeprefix(_TURN): int(x) for key, x in state.items() if key.startswith(_TURN)}
        self._turns = Counter(turns)

    def clear(self) -> None:
        """Free all plans and residuals."""
        self.reducers = {}
        self._plans = {}
        self._sent_residuals = set()
        self.load_state_dict({})


def encode_choice(configured: str, chosen: str) -> dict[str, Tensor]:
    """Return the part of a :class:`HostMean`'s state that holds its chosen format, if there is one."""
    return {_FORMAT + configured: torch.tensor([*chosen.encode()], dtype=torch.uint8)} if chosen else {}


def drop_choice(configured: str, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return a :class:`HostMean`'s state without its chosen format, so that the run chooses again."""
    return {key: x for key, x in state.items() if key != _FORMAT + configured}


def decode_choice(configured: str, state: Mapping[str, Tensor]) -> str:
    """Return the format that a state holds in place of the configured one, or an empty string."""
    return bytes(state[key].tolist()).decode() if (key := _FORMAT + configured) in state else ""


def split_by_parameter(buffer: Tensor, sizes: Mapping[str, int]) -> dict[str, Tensor]:
    """Return views of a flat buffer by the names of the parameters in it."""
    return dict(zip(sizes, torch.split(buffer, list(sizes.values())), strict=True))


def _add_by_name(totals: dict[str, Tensor], tensors: Mapping[str, Tensor]) -> None:
    for name, tensor in tensors.items():
        totals[name] = tensor + totals[name].to(tensor) if name in totals else tensor


def _add_across_devices(total: Tensor, other: Tensor) -> None:
    size = len(total) if other.device == total.device else _COPY_ELEMENTS
    for target, chunk in zip(torch.split(total, size), torch.split(other, size), strict=True):
        target.add_(chunk.to(total.device))


def _run_after(preparations: Sequence[Callable[[], object]], collectives: Steps) -> Steps:
    for prepare in preparations:
        prepare()
    yield from collectives

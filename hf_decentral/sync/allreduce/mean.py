"""The one object between those who have gradients and the wire.

DDP's hook, FSDP2's hook (hooks.py), a lighthouse's hooks (features/elastic/gradient_mean.py)
    |   plan once; in each step begin, submit as gradients arrive, wait, finish_step
HostMean    which chunks are ready; the format; residuals and their checkpoints. ``auto`` observes it.
    |   for each chunk a generator of collectives (reduction.py)
runner      CollectivePipeline, with or without a lighthouse
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Protocol

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from hf_decentral import features
from hf_decentral.errors import SettingsError
from hf_decentral.migrations.tensors import split_buffer_residual
from hf_decentral.sync.allreduce.low_bit_rule import (
    MASKS,
    SEVERAL_MEANS,
    MaskDetector,
    MeanCounter,
    RunConditions,
)
from hf_decentral.sync.allreduce.reduction import QuantizedReducer, get_param_name_from_state_key
from hf_decentral.sync.allreduce.residuals import fits_host_memory, get_residual_itemsize
from hf_decentral.sync.allreduce.small_models import ChunkOptions
from hf_decentral.sync.allreduce.solver_handles import create_solver_handles
from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.sync.codecs.gradients.adapters import find_adapter_rank
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk, Shapes, TileFormat
from hf_decentral.sync.replicas.listeners import add_step_listener
from hf_decentral.sync.transport.collectives import (
    CollectiveKind,
    CollectivePipeline,
    Steps,
    UncountedRequest,
)
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.sync.transport.pinned import WIDE_MEMORY_MARGIN, read_spare_gpu_bytes
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.utils.log import announce, warn_once

if TYPE_CHECKING:
    from hf_decentral.sync.handlers.state import Choice

MIN_ELEMENTS_TO_COMPILE = 1 << 25  # gradient elements per process; with fewer, compiling does not pay off
# Steps times elements, from which a compiled quantizer saves more time than compiling it takes.
_BREAK_EVEN_ELEMENTS = {"cpu": 1e10, "cuda": 1e11}
# Per parameter. Freed buckets save 2 bytes or 4, and plain torch's temporaries need the other 2.
_BYTES_OF_FREED_BUCKETS = 2
_BYTES_LEFT_FREE = 1
_STEPS_BEFORE_PLACING = 2  # the first allocates the optimizer's state only at its end
_FALLBACK = formats.AUTO_CHOICES[-1]  # it keeps zeros, and sends next to nothing late
_COPY_ELEMENTS = 1 << 20  # elements of a kept residual that are brought to the device at a time
# Checkpoint keys: before the configured format, before a unit's name, and after a parameter's name.
_FORMAT = ":format after "
_TURN = ":turn of "
_CARRIED = ":0:carried"


class FormatObserver(Protocol):
    """Is told of a mean's steps, and chooses its format; see ``features/auto/formats.py``."""

    choice: Choice | None
    link: LinkBandwidth | None
    needs_first_format: bool

    @property
    def is_trying(self) -> bool:
        """Whether the format may change in the next few steps."""

    def restart(self, is_chosen: bool) -> None:
        """Begin again with the mean's present format, which may be an earlier choice."""

    def record_forward(self) -> None:
        """Note that a training pass begins."""

    def choose_first_format(self) -> None:
        """Set the format of the first steps. Collective."""

    def end_step(self) -> None:
        """Note that a mean is complete. Collective in some steps."""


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
        while_planning: the context of a change of format, which may compile for a minute.

    Attributes:
        configured: the format that was given, which may be ``auto``.
        averaging: the format on the wire.
        chosen: the format that has replaced the configured one, or an empty string.
        observer: None unless the configured format leaves a choice.
        overlaps: False holds all chunks back until :meth:`wait`, so that their time can be told apart.
        shapes: those of the full model, which are the same on all processes.
        like: a float32 element on the gradients' device.
        room: see ``ChunkOptions``.
        reducers: each unit's chunks and residuals.
        passes: how often the gradients have been averaged.
    """

    def __init__(
        self,
        averaging: str,
        runner: CollectivePipeline,
        in_order: bool = False,
        compiles: bool = True,
        while_planning: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        self.runner = runner
        self.position = runner.position
        self._in_order = in_order
        self._compiles = compiles
        self._while_planning = while_planning
        # Only a default group with NCCL shows that all workers have GPUs, and elastic hosts share none.
        self._may_have_cpu_peers = in_order or "nccl" not in dist.get_backend_config()
        self.configured = averaging
        self.room = math.inf
        self._saved_bytes = 0  # per parameter, compared with the stock job
        self._steps = 0  # of an optimizer, since the room was set
        self._is_new_step = False
        self._is_placed = True
        self.adapter_rank = 0
        self._numel = 0
        self.shapes: Shapes = {}
        self.like = torch.zeros(1, dtype=torch.float32, device="cpu")
        self.gradient_dtype = torch.float32
        self.get_conditions: Callable[[], RunConditions] = RunConditions
        self.get_other_waits: Callable[[], float] = float
        self.overlaps = True
        self._held: list[tuple[Steps, Tensor, int]] = []
        self._held_seconds = 0.0
        self._format: TileFormat | None
        self._select_format("")
        self.observer: FormatObserver | None = None
        if formats.list_choices(averaging) and self.position.hosts > 1:
            self.observer = features.FormatChooser(self, is_elastic=in_order)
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
        self.adapter_rank = find_adapter_rank(shapes)
        self.shapes = shapes

    def change_model_shapes(self, shapes: Shapes, numel: int) -> None:
        """Plan a full model again, whose trained parameters have changed. If their number has more than
        doubled, ``auto`` chooses again, since a format that suits a head may take minutes for all layers.
        """
        (_, device, numel_before) = self._plans[""]
        self.set_model_shapes(shapes)
        if self.observer:
            # Before the first mean, a chosen format is that of a checkpoint, which had these parameters.
            has_grown = self.configured == formats.AUTO_FORMAT and numel > 2 * numel_before
            is_chosen = not (self._has_averaged and (has_grown or self.observer.is_trying))
            if has_grown and self._has_averaged:
                self.try_format("")
            self.observer.restart(is_chosen and bool(self.chosen))
        self.choose_residual_device(numel, device)
        self.plan(shapes, device, numel)

    def choose_residual_device(self, numel: int, device: torch.device) -> None:
        """Decide where the residuals of ``numel`` gradient elements begin."""
        self._numel = numel
        inside = self.position.workers_per_host
        fmt, _ = _build_wire_format(self.chosen or self.configured)
        fits_host = fits_host_memory(numel, get_residual_itemsize(fmt, device), inside)
        may_offload = fits_host and device.type == "cuda"
        self.room = 0 if may_offload else math.inf
        self._is_placed = not may_offload
        self._steps = 0

    def check_memory(self, numel: int, like: Tensor, frees_buckets: bool = False) -> None:
        """Decide, before the first plan, where the residuals of ``numel`` gradient elements go.

        Args:
            frees_buckets: whether this job holds one copy of the gradients less than the stock job.
        """
        self._saved_bytes = _BYTES_OF_FREED_BUCKETS if frees_buckets else 0
        self.choose_residual_device(numel, like.device)
        if like.is_cuda:
            add_step_listener(self)
        self._reserve_solver_handles(like.device)  # FSDP2 plans only during backward
        self.like = like.new_zeros(1, dtype=torch.float32)

    @property
    def is_trying(self) -> bool:
        """Whether the observer may change the format in the next few steps."""
        return self.observer is not None and self.observer.is_trying

    @property
    def local_numel(self) -> int:
        """The gradient elements that this process has planned, or before that those of its model."""
        return sum(sum(reducer.sizes.values()) for reducer in self.reducers.values()) or self._numel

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
        numel = self.local_numel
        ample = read_spare_gpu_bytes(device, WIDE_MEMORY_MARGIN) / max(1, numel)
        # The stock job needs the saved bytes too, so they need no margin. But this job may fit only by them.
        spare = read_spare_gpu_bytes(device, 0.0) / max(1, numel)
        saved = min(self._saved_bytes, spare - _BYTES_LEFT_FREE)
        self.room = max(ample, saved) * self.position.workers_per_host
        for reducer in self.reducers.values():
            reducer.widen_room(self.room)

    def gather_row(self, values: Sequence[float]) -> Tensor:
        """Return some numbers of each process, as the rows of a matrix. Collective."""
        row = self.like.new_tensor([values])
        rows = row.new_empty(self.position.hosts * self.position.workers_per_host, len(values))

        def exchange() -> Steps:
            received = yield UncountedRequest(CollectiveKind.GATHER, row)
            if self.position.workers_per_host > 1:
                received = yield UncountedRequest(CollectiveKind.GATHER_INSIDE, received)
            rows.copy_(received)

        self.run([exchange()])
        return self.runner.gather_in_shard_group(rows)

    def _reserve_solver_handles(self, device: torch.device) -> None:
        """Reserve the GPU solver's handles, which the formats below 4 bits need.

        ``auto`` may try those formats at any time.
        """
        position = self.position
        needs_solver = any(map(formats.is_gradient_only, (self.configured, self.averaging)))
        if needs_solver and device.type == "cuda" and position.hosts > 1:
            # Autograd's thread needs them, and those of the pipeline that may encode.
            create_solver_handles(device, 1 + (position.workers_per_host > 1) + (position.hosts > 2))

    def run(self, reductions: Iterable[Steps]) -> None:
        """Run generators of collectives to their end, between two steps. Collective."""
        for collectives in reductions:
            self.runner.submit(collectives, self.like)
        self.runner.wait(recurs=False)

    def _submit(self, collectives: Steps, like: Tensor, nbytes: int = 0) -> None:
        if self.overlaps:
            self.runner.submit(collectives, like, nbytes)
        else:
            self._held.append((collectives, like, nbytes))

    def _wait(self, recurs: bool = True) -> None:
        if not self._held:
            self.runner.wait(recurs)
            return
        held = self._held
        self._held = []
        began = read_clock_after_device_sync(self.like.device) - self.runner.waited_seconds
        for collectives, like, nbytes in held:
            self.runner.submit(collectives, like, nbytes)
        self.runner.wait(recurs)
        ended = read_clock_after_device_sync(self.like.device) - self.runner.waited_seconds
        self._held_seconds += ended - began

    def read_waited_seconds(self) -> float:
        """Return this process's waits so far, and all the time of chunks that were held back."""
        return self.runner.waited_seconds + self._held_seconds + self.get_other_waits()

    def plan(self, shapes: Shapes, device: torch.device, numel: int, unit: str = "") -> None:
        """Split a unit's gradients into chunks, for a model of ``numel`` elements. Residuals of an earlier
        plan are kept, also those of parameters that this one leaves out.
        """
        if unit in self._sent_residuals:
            self._wait(recurs=False)
        if unit in self.reducers:
            _add_by_name(self._stored, self.reducers.pop(unit).copy_residuals())
        self._plans[unit] = shapes, device, numel
        reducer = self._build_reducer(unit)
        split_buffer_residual(self._stored, unit, shapes)
        if shapes.keys() & self._stored.keys():
            self._stored = reducer.load_residuals(self._stored)

    def _build_reducer(self, unit: str) -> QuantizedReducer:
        (shapes, device, numel) = self._plans[unit]
        position = self.position
        splits = not self._in_order and not unit  # FSDP2 hands over all of a unit at once
        options = ChunkOptions(splits, self._may_have_cpu_peers, self.room)
        self.reducers.pop(unit, None)  # frees its residuals first
        self._sent_residuals.discard(unit)
        self._reserve_solver_handles(device)
        reducer = QuantizedReducer(shapes, self._format, position, device, numel, self._dtype, options)
        self.reducers[unit] = reducer
        self.like = reducer.checksum.new_zeros(1)
        if not self.is_trying and self._should_compile(unit):
            reducer.compile_quantizers()
        if self._in_order:
            order = {name: index for index, name in enumerate(shapes)}
            reducer.chunks.sort(key=lambda chunk: max(order[part.name] for part in chunk.parts))
        return reducer

    def compile_if_worthwhile(self) -> bool:
        """Compile the quantizers where that shortens the run, and return whether any was."""
        units = list(filter(self._should_compile, self._plans))
        for unit in units:
            with self._while_planning():
                self.reducers[unit].compile_quantizers()
        return bool(units)

    def _should_compile(self, unit: str) -> bool:
        """Return whether compiling the format's quantizers shortens the run. Without a length, it is long."""
        _, device, numel = self._plans[unit]
        if self.adapter_rank:  # it would stall the start, and saves little beside the frozen model's passes
            return False
        if self._format is None:
            return False
        if not self._compiles or numel < MIN_ELEMENTS_TO_COMPILE or device.type not in _BREAK_EVEN_ELEMENTS:
            return False
        if device.type == "cpu" and formats.parse_format(self.averaging).row.compiled_time == 1:
            return False
        if device.type == "cuda" and self._format.fused_quantizer:
            return False  # its kernels are in Triton, which torch.compile would need too
        steps = self.get_conditions().planned_steps
        return not steps or steps * numel >= _BREAK_EVEN_ELEMENTS[device.type]

    # ---- a step ----

    def record_forward(self) -> None:
        """Note that a training pass begins."""
        if self.observer:
            self.observer.record_forward()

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
                    self._submit(reducer.iter_residual_collectives(chunk), reducer.checksum)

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
                self._submit(_run_after(self._preparations, collectives), reducer.checksum, nbytes)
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
        if self._stored or self._carried:
            self._add_backlog(get_gradients())

    def finish_flushed_step(self, last_mean: Tensor) -> None:
        """End a step whose gradients the caller has averaged. Collective."""
        self.passes += 1
        if self.is_trying:
            self._counter.count_mean(last_mean)  # an overflow reaches the first layers, which come last
        if self.observer:
            self.observer.end_step()

    def pop_residuals(self) -> dict[str, Tensor]:
        """Return the residuals, by name and on the CPU, and forget them."""
        self.set_format(formats.PLAIN)
        carried = self._carried
        self._carried = {}
        return carried

    def _add_backlog(self, gradients: Mapping[str, Tensor]) -> None:
        for kept in (self._stored, self._accumulated, self._carried):
            for name in gradients.keys() & kept.keys():
                # The mean of an unused parameter may be discarded.
                if kept is not self._carried or gradients[name].any():
                    add_across_devices(gradients[name], kept.pop(name))

    def wait(self) -> dict[str, Tensor]:
        """Wait for the chunks in flight, and return the gradients submitted since :meth:`begin`."""
        self._wait()
        gradients = self._gradients
        self._gradients = {}
        return gradients

    def finish_step(self) -> None:
        """Reset the residuals if a mean overflowed, and tell the observer. Collective."""
        self.passes += 1
        self._has_finished_pass = True
        local = [reducer.checksum for reducer in self.reducers.values()]
        checksums = self.runner.gather_in_shard_group(
            local[0] if len(local) == 1 else torch.stack(local).sum(0)
        )
        if self._is_below_4_bits or self.is_trying:
            self._counter.count_mean(checksums)
        for unit in self.reducers:  # a name for a reducer would keep its residuals through a change of format
            self.reducers[unit].finish_step(checksums)
        self._place_residuals(checksums.device)
        self._check_optimizer()
        if self.observer:
            self.observer.end_step()

    def _check_optimizer(self) -> None:
        """Warn of ``split`` with an unproven optimizer. ``auto`` leaves any format below 4 bits then, which
        a checkpoint may have brought, or which it chose before a schedule changed the betas.
        """
        is_chosen = self.configured == formats.AUTO_FORMAT and self._is_below_4_bits
        if not (is_chosen or (self.averaging == formats.SPLIT and not self._warned_of_optimizer)):
            return
        conditions = self.get_conditions()
        if not conditions.optimizer or not conditions.find_unmeasured_optimizer(
            is_adapter=self.adapter_rank > 0
        ):
            return
        self._warned_of_optimizer = True
        advice = f"auto continues in {_FALLBACK}." if is_chosen else f"Compare it with that in {_FALLBACK}."
        warn_once(
            f"The loss in {self.averaging} is proven only for {formats.PROVEN_OPTIMIZERS}, not for "
            f"{conditions.optimizer}. {advice}"
        )
        if is_chosen:
            self._fall_back()

    def record_optimizer_step(self) -> None:
        """Count a step. A script that keeps averaging several times in one leaves ``split``, which would
        apply most of a mean that it discards. Under ``auto`` it leaves any format below 4 bits.
        """
        self._counter.count_step()
        if not (self._counter.is_repeated and self._is_below_4_bits):
            return
        if self.configured in (formats.AUTO_FORMAT, formats.SPLIT):
            announce(
                f"The run continues in {_FALLBACK}, since {self.averaging} does not suit {SEVERAL_MEANS}. "
                "If it accumulates gradients, run the passes inside accelerator.accumulate(model)."
            )
            self._fall_back()

    def watch_gradient_hooks(self, params: Iterable[Tensor]) -> None:
        """Look for masks among the script's hooks on these parameters, if the format would lose them."""
        if self._is_below_4_bits:
            self._masks.watch_hooks(params, is_adapter=self.adapter_rank > 0)

    def _check_masks(self) -> None:
        """Keep a mask from being lost: ``auto`` continues in 4 bits, and a named format is refused."""
        if not self._is_below_4_bits:
            return
        for model in self.get_conditions().models:
            self.watch_gradient_hooks(model.parameters())
        if self.configured != formats.AUTO_FORMAT:
            if self._masks.has_seen_mask:
                raise SettingsError(
                    f"averaging={self.configured!r} was given to a script whose hook masks a gradient",
                    "a format below 4 bits has no zero, so it would train the masked weights",
                    f"choose averaging='auto' or {_FALLBACK!r}, or mask the gradients after backward",
                )
        elif self._masks.has_seen_mask or self._masks.has_hook_on_pruned_weights:
            announce(f"The run continues in {_FALLBACK}, since {self.averaging} does not suit {MASKS}.")
            self._fall_back()
            self._carried = {}  # the residuals were not masked

    # ---- the format ----

    def _fall_back(self) -> None:
        """Continue in 4 bits, from where ``auto`` chooses among the formats that remain."""
        self.try_format(_FALLBACK)
        if self.observer:
            self.observer.restart(is_chosen=False)
        else:
            self.compile_if_worthwhile()

    @property
    def needs_first_format(self) -> bool:
        """Whether :meth:`choose_first_format` has yet to communicate."""
        return self.observer is not None and self.observer.needs_first_format

    def choose_first_format(self, like: Tensor) -> None:
        """Let ``auto`` fit its first steps to the link, before their first mean. Collective there.

        Args:
            like: has the gradients' device and dtype.
        """
        self.gradient_dtype = like.dtype
        if self.observer and self.observer.needs_first_format:
            self.observer.choose_first_format()

    def set_format(self, averaging: str) -> None:
        """Change the format for good, keeping all residuals. All workers must do so at the same step."""
        self.try_format(averaging)
        self.observer = None
        self.overlaps = True
        self.compile_if_worthwhile()

    def try_format(self, averaging: str) -> None:
        """Change the format as :meth:`set_format` does, but leave the choice open, and compile nothing."""
        if self._sent_residuals:  # the reducers must not be replaced while they send
            self._wait(recurs=False)
            self._sent_residuals.clear()
        before = self._format, self._dtype
        self._select_format(averaging)
        if (self._format, self._dtype) != before or self._stored:
            with self._while_planning():
                self._replan(before[0])

    def _replan(self, before: TileFormat | None) -> None:
        """Move the residuals from the format ``before`` to the current one."""
        if before is not None and self._format == before:
            return
        rest = self._stored
        self._stored = {}
        for unit in self._plans:
            if before is not None:
                _add_by_name(rest, self.reducers.pop(unit).copy_residuals())
            reducer = self._build_reducer(unit)
            # From 4 bits up, a residual of a coarser format would be dropped as that of a spike.
            if formats.is_gradient_only(self.averaging):
                rest = reducer.load_residuals(rest, estimates_state=False)
        residuals = {key: x for key, x in rest.items() if not get_param_name_from_state_key(key) and x.any()}
        # On the CPU, since the next step's activations may need the device's memory.
        _add_by_name(self._carried, {name: x.cpu() for name, x in residuals.items()})

    def _select_format(self, chosen: str) -> None:
        """Take a chosen format, or with an empty string the configured one."""
        name = chosen or self.configured
        formats.check_all_reduce_averaging(name)
        averaging = formats.PLAIN if name == formats.AUTO_FORMAT else name
        self._format, self._dtype = _build_wire_format(averaging)  # which may refuse its arguments
        self.averaging = averaging
        self.chosen = "" if name == formats.AUTO_FORMAT else chosen
        bits = formats.parse_format(averaging).row.bits
        self._is_below_4_bits = bits is not None and bits < 4 and self.position.hosts > 1

    def read_conditions(self) -> RunConditions:
        """Return the run's conditions, with what the means so far have shown."""
        conditions = self.get_conditions()
        # In the second step it is too early to tell this from an evaluation, so it counts as the rule.
        if conditions.began_without_gradients and self.passes == 2:
            conditions = conditions._replace(can_look_ahead=False)
        # Where steps are not reported, as under a lighthouse, all means would seem to belong to one.
        if not conditions.can_use_idle_link:
            return conditions
        has_several = self._counter.steps_with_several > 0 or self._counter.has_several_in_this_step()
        return conditions._replace(has_several_means=has_several)

    # ---- checkpoints ----

    def state_dict(self) -> dict[str, Tensor]:
        """Return this process's residuals by parameter name, and any other state under keys with a colon."""
        reducers = self.reducers.values() if self._format else ()
        state = {key: x for reducer in reducers for key, x in reducer.copy_residuals().items()}
        for kept, suffix in ((self._stored, ""), (self._accumulated, ""), (self._carried, _CARRIED)):
            _add_by_name(state, {name + suffix: x.clone() for name, x in kept.items()})
        if self._format and self._format.takes_turn:
            state |= {_TURN + unit: torch.tensor([turn]) for unit, turn in self._turns.items()}
        return state | encode_choice(self.configured, self.chosen)

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Restore what :meth:`state_dict` returned. A change of format is restored only if both runs were
        configured with the same one.

        Raises:
            CheckpointError: a residual of another size than its parameter.
        """
        # The signs that split has sent ahead are sent again, from the new residuals.
        if self.averaging == formats.SPLIT and self._sent_residuals:
            self._sent_residuals.clear()
            self._wait(recurs=False)

        before = self.averaging
        self._select_format(decode_choice(self.configured, state))
        if self.observer:
            self.observer.restart(is_chosen=bool(self.chosen))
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
        self._held = []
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


def _build_wire_format(averaging: str) -> tuple[TileFormat | None, torch.dtype]:
    """Return how a format quantizes matrices, if at all, and the dtype in which it sends the rest."""
    fmt = formats.build_format(averaging) if formats.is_quantized(averaging) else None
    return fmt, torch.bfloat16 if averaging == "bf16" else torch.float32


def _add_by_name(totals: dict[str, Tensor], tensors: Mapping[str, Tensor]) -> None:
    for name, tensor in tensors.items():
        totals[name] = tensor + totals[name].to(tensor) if name in totals else tensor


def add_across_devices(total: Tensor, other: Tensor) -> None:
    """Add a flat tensor to another, bringing only a part of it to that device at a time."""
    size = len(total) if other.device == total.device else _COPY_ELEMENTS
    for target, chunk in zip(torch.split(total, size), torch.split(other, size), strict=True):
        target.add_(chunk.to(total.device))


def _run_after(preparations: Sequence[Callable[[], object]], collectives: Steps) -> Steps:
    for prepare in preparations:
        prepare()
    yield from collectives

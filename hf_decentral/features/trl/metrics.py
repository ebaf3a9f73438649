"""Give TRL's trainers the metrics that they log under DDP, without their gathers in every pass.

Under DDP a metric has one value for each *round*, in which every worker runs one micro-batch. Here TRL
computes it from a worker's own rows, and the values of each round are combined when a line is logged, or
before the script's code can read them. A read never communicates, since it may be on one worker only.
"""

from __future__ import annotations

import itertools
import json
import sys
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from hf_decentral.features.trl import causes, samples, table
from hf_decentral.features.trl.interface import TrlTrainer
from hf_decentral.features.trl.readers import Interval, Reader, WatchedAttribute, find_reader, list_overrides
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.sync.transport.interception import watch_collectives
from hf_decentral.trainer.upstream import is_defined_in, is_method_defined_in
from hf_decentral.utils.files import get_docs_page_path
from hf_decentral.utils.log import logger
from hf_decentral.utils.patching import (
    Method,
    Overlay,
    TrainerLayer,
    add_wrapper,
    temporarily_set_attributes,
    wraps_method,
)

_Values = dict[str, tuple[float, float]]  # each metric's value and weight
_Round = tuple[int, str, int, int]  # the step, "train" or "eval", the round, and the call within its pass


class _Place(NamedTuple):
    round: int
    rank: int
    keep: bool = True
    labels: float | None = None
    missing_tokens: int = 0
    call: int = 0


class _Plan(NamedTuple):
    """What all workers have agreed on for one training or evaluation.

    Attributes:
        obstacle: why TRL's methods cannot run on one worker's rows, whatever its version.
    """

    reader: Reader = Reader()
    obstacle: str = ""


class _LocalCall:
    """Answers the collectives of one call with this worker's own tensors, and weights what the call logs."""

    def __init__(self, trainer: TrlTrainer, row: table.KnownTrainer, rank: int) -> None:
        self._trainer = trainer
        self._row = row
        self._rank = rank
        self.logged = defaultdict[str, list[float]](list)
        self._gathered: list[Tensor] = []
        self._weights: dict[str, float | None] = {}
        self._is_cut = False

    def answer(self, collective: str, tensor: Tensor, **options: object) -> Any:
        """Stand in for the Accelerator's method of that name."""
        self._weigh_new_metrics()
        accelerator = self._trainer.accelerator
        position = len(self._gathered)
        self._gathered.append(tensor)
        # Accelerate cuts a loader's last round to its real rows, even if each rank gave a single number.
        state = accelerator.gradient_state
        is_beyond_end = state.end_of_dataloader and 0 < state.remainder <= self._rank
        self._is_cut = collective == "gather_for_metrics" and is_beyond_end
        if self._row.feeds_gradient(self._trainer, position, tensor):
            return getattr(accelerator, collective)(tensor, **options)
        return torch.atleast_1d(tensor)

    def collect_values(self) -> _Values:
        """Return what the call has logged, in the digits of a float32."""
        self._weigh_new_metrics()
        return {
            name: (float(f"{self.logged[name][-1]:.9g}"), weight)
            for name, weight in self._weights.items()
            if weight is not None
        }

    def _weigh_new_metrics(self) -> None:
        for name, values in self.logged.items():
            if values and name not in self._weights:
                weigh = self._row.weights.get(name, lambda gathered: gathered[-1].numel() if gathered else 1)
                self._weights[name] = None if self._is_cut else torch.as_tensor(weigh(self._gathered)).item()


class DeferredMetrics:
    """Patches one of TRL's trainers to keep each pass's metrics on its worker until they are exchanged."""

    def __init__(self, trainer: TrlTrainer, row: table.KnownTrainer) -> None:
        self._trainer = trainer
        self.row = row
        self._trl_class = next(kind for kind in type(trainer).__mro__ if kind.__module__ == row.module)
        self._gather: Gather = trainer._make_desync_detecting_gather("the metrics of TRL")
        self._passes: list[tuple[_Round, _Values]] = []
        self._place: _Place | None = None
        self._rounds = itertools.count()  # of the passes that all workers run alike
        self._plan: _Plan | None = None  # without one, TRL's methods gather for themselves
        self._is_evaluating = self._is_local = False
        self._training: tuple[object, _Plan] | None = None  # the state of the latest train(), and its plan
        self._has_early_reader = self._has_any_early_reader = False  # on this worker; as last exchanged
        for name in row.methods:
            if hasattr(trainer, name) and name not in vars(trainer):
                add_wrapper(trainer, name, TrainerLayer.TRL_METHODS, partial(self._call, name))
        for name in row.watched:
            setattr(type(trainer), name, WatchedAttribute(name))

    @cached_property
    def _untested_versions(self) -> list[str]:
        own = None if table.is_trl_version_tested() else str(sys.modules["trl"].__version__)
        return [version for version in self._gather(own) if version is not None]

    @property
    def is_tested(self) -> bool:
        """Whether the table describes the TRL of all workers. Collective the first time."""
        return not self._untested_versions

    @property
    def is_local_in_evaluation(self) -> bool:
        """Whether ``prediction_step`` needs no other worker in the evaluation that is running."""
        return (
            self._plan is not None
            and not self.explain_gathers()
            and self._interval < Interval.PASS
            and self.is_unchanged("prediction_step")
            and not self.row.needs_peers(self._trainer)
            and self._trainer.compute_loss_func is None
        )

    @property
    def _interval(self) -> Interval:
        return Interval.PASS if self._has_any_early_reader or not self._plan else self._plan.reader.interval

    def is_unchanged(self, *names: str) -> bool:
        """Return whether the loss and these methods are TRL's on this worker."""
        return getattr(self._trainer, "_tp_size", 1) == 1 and all(
            is_method_defined_in(self._trainer, name, (self.row.module, "trl.extras.profiling"))
            for name in ("compute_loss", *self.row.methods, *names)
        )

    def explain_gathers(self) -> str:
        """Return why TRL gathers for itself in the running training or evaluation, or an empty string."""
        if self._plan is None or self._is_local:
            return ""
        return self._plan.obstacle if self.is_tested else causes.explain_version(self._untested_versions)

    def explain_untested_pairs(self) -> str:
        """Return why this version of a trainer of pairs cannot be balanced, or an empty string."""
        is_untested = not self.is_tested and self.row.is_mean_over_rows is not None
        return causes.explain_version(self._untested_versions) if is_untested else ""

    def explain_equal_shares(self) -> str:
        """Return why the metrics keep this training from being balanced, or an empty string. Collective."""
        plan = self._plan_training()
        if reason := self.explain_untested_pairs():
            return reason
        # Without DDP's passes there are no values of DDP between them. The other cases have their own causes.
        is_cause = not plan.obstacle and not self.row.needs_peers(self._trainer)
        return (
            causes.explain_reader(plan.reader) if is_cause and plan.reader.interval is Interval.PASS else ""
        )

    @wraps_method(TrainerLayer.TRL_METRICS, "_run_epoch")
    def defer_in_epoch(self, original: Method, *args: Any, **kwargs: Any) -> None:
        """Defer the metrics of an epoch's training passes. All workers call it."""
        handler = self._trainer.callback_handler
        begin_update = handler.on_pre_optimizer_step

        def flush_and_begin_update(*args: Any, **kwargs: Any) -> object:
            if self._interval >= Interval.STEP:
                self.flush()
            return begin_update(*args, **kwargs)

        with (
            temporarily_set_attributes(self, _plan=self._plan_training()),
            temporarily_set_attributes(handler, on_pre_optimizer_step=flush_and_begin_update),
        ):
            try:
                original(*args, **kwargs)
            except BaseException:
                self.forget_step()  # the workers may have run different numbers of its passes
                raise

    @wraps_method(TrainerLayer.TRL_METRICS, "evaluation_loop")
    def defer_in_evaluation(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Defer the metrics of one ``evaluation_loop``, and exchange them before it ends."""
        trainer = self._trainer
        compute_metrics = self._trainer.compute_metrics
        # Such code may gather nothing and run on one worker alone, unless it calls TRL's loss.
        is_own = any(list_overrides(trainer, ("evaluation_loop", "prediction_step")))
        plan = None if is_own else self._agree(is_training=False)

        def flush_and_compute(*args: object, **kwargs: object) -> object:
            if self._interval is Interval.STEP:
                self.flush()
            return compute_metrics(*args, **kwargs)

        with (
            temporarily_set_attributes(self, _plan=plan, _is_evaluating=True),
            temporarily_set_attributes(trainer, compute_metrics=compute_metrics and flush_and_compute),
        ):
            output = original(*args, **kwargs)
            if self._plan is not None:
                self.flush()
        return output

    @wraps_method(TrainerLayer.TRL_METRICS, "_finalize_training")
    def flush_and_finalize(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """Exchange the last steps' metrics, and finish training."""
        self.flush()
        return original(*args, **kwargs)

    @contextmanager
    def keep_local(self) -> Iterator[None]:
        """Leave TRL's methods as they are, in an evaluation whose Accelerator does not communicate."""
        with temporarily_set_attributes(self, _is_local=True):
            yield

    def notice_use(self, name: str) -> None:
        """Warn if code uses an attribute that lacks some passes, and have the next exchange end that."""
        if self._passes and not self._has_early_reader:
            self._has_early_reader = True
            logger.warning(  # on this worker, which may be the only one that knows
                f"The script used TRL's {name} at step {self._trainer.state.global_step}, when it lacked the "
                "latest micro-batches. After the next log line, the workers exchange it as they compute it. "
                "To have it complete from the start, read it in a callback "
                f"({get_docs_page_path('guides/your_script.md#trl')})."
            )

    @contextmanager
    def attribute_to(
        self, round: int, rank: int, keep: bool, labels: float | None = None, missing_tokens: int = 0
    ) -> Iterator[None]:
        """Count the pass inside the context as part of the micro-batch that DDP gives this rank and round.

        Args:
            keep: False for a pass whose rows are counted elsewhere.
            labels: those of a balanced training pass; they weight the metrics of an untested SFTTrainer.
            missing_tokens: the padding that the pass lacks, and that TRL would count in the micro-batch.
        """
        with temporarily_set_attributes(self, _place=_Place(round, rank, keep, labels, missing_tokens)):
            yield

    @contextmanager
    def attribute_samples_to(self, rounds: Sequence[int], model: nn.Module) -> Iterator[None]:
        """Count each sample of the training pass inside the context for its own round."""
        sums = samples.MetricSums()
        with self.attribute_to(rounds[0], rank=0, keep=True), sums.watch_pass(model, rounds):
            yield
        (step, mode, *_), pooled = self._passes[-1]
        for name in samples.OUTPUTS:
            del pooled[name]
        self._passes += [((step, mode, k, 0), values) for k, values in sums.compute_means().items()]

    def forget_step(self) -> None:
        """Drop the passes of the current step, which begins again."""
        while self._passes and self._passes[-1][0][:2] == (self._trainer.state.global_step, "train"):
            self._passes.pop()

    def flush(self) -> None:
        """Hand all workers' metrics since the last exchange to the trainer. Collective."""
        if self._passes:
            self.exchange_with(self._gather, None)

    def flush_before_log(self) -> None:
        """Flush if a line is due. All workers call it before the Trainer's ``_maybe_log_save_evaluate``."""
        if self._trainer.control.should_log and self._trainer._is_plain_ddp:  # else they go with the loss
            self.flush()

    def exchange_with(self, gather: Gather, value: object) -> list[Any]:
        """Return ``gather(value)``, and flush in the same message."""
        # Compressed, a step's metrics fit the first packet of a gather.
        gathered = gather((value, self._has_early_reader, zlib.compress(json.dumps(self._passes).encode())))
        self._passes = []
        rounds = defaultdict[_Round, list[_Values]](list)
        for _, has_early_reader, packed in gathered:
            self._has_any_early_reader |= has_early_reader
            for (step, mode, number, call), values in json.loads(zlib.decompress(packed)):
                rounds[step, mode, number, call].append(values)
        for key in sorted(rounds):
            self._log_round(self._trainer._metrics[key[1]], rounds[key])
        return [other for other, *_ in gathered]

    def forget_training_plan(self) -> None:
        """Have this ``train()`` agree on its plan again. All workers call it."""
        self._training = None

    def _plan_training(self) -> _Plan:
        """Return the plan of this ``train()``. Collective the first time in each."""
        if self._training is None or self._training[0] is not self._trainer.state:
            self._training = self._trainer.state, self._agree(is_training=True)
        return self._training[1]

    def _agree(self, is_training: bool) -> _Plan:
        """Return the plan that is safe for every worker's code, and flush. Collective."""
        trainer = self._trainer
        reader = find_reader(trainer, self._trl_class, is_training)
        own = int(reader.interval), reader.name, self._find_obstacle()
        intervals, names, obstacles = zip(*self.exchange_with(self._gather, own), strict=True)
        interval = Interval(max(intervals))
        if not is_training and len(set(intervals)) > 1:  # only some workers call compute_metrics
            interval = Interval.PASS
        plan = _Plan(Reader(interval, names[intervals.index(max(intervals))]), max(obstacles))
        is_extra = interval is Interval.PASS or (interval is Interval.STEP and is_training)
        is_extra &= is_training or not trainer.plugin.settings.same_batch
        if self.is_tested and is_extra and not plan.obstacle:
            period = "micro-batch" if interval is Interval.PASS else "step"
            cost = f"The workers wait for each other once a {period}"
            causes.warn_of_cost(trainer.plugin, cost, causes.explain_reader(plan.reader))
        return plan

    def _find_obstacle(self) -> str:
        if getattr(self._trainer, "_tp_size", 1) > 1:
            return causes.TENSOR_PARALLELISM
        method = next(list_overrides(self._trainer, self.row.methods), None)
        return causes.explain_override(method) if method else ""

    def _call(self, name: str, original: Method, /, *args: object, **kwargs: object) -> object:
        """Run TRL's method. The code that it calls, such as the user's, keeps the real Accelerator."""
        trainer = self._trainer
        method = getattr(type(self._trainer), name)
        place = self._place or _Place(next(self._rounds), trainer.accelerator.process_index)
        if self._is_evaluating and self._plan is None:
            with watch_collectives(lambda _: None):  # this one is not the script's
                self._plan = self._agree(is_training=False)
        if self._can_defer_inside_override(name, place):
            with self._defer_base_method(name, place):
                return original(*args, **kwargs)
        if (row := self._choose_row(name, place)) is None:
            self.flush()  # TRL's method is collective too
            return original(*args, **kwargs)
        result = self._call_locally(lambda alone: method(alone, *args, **kwargs), row, place)
        # GRPO's rewards follow its generation, which also counts tokens in the state that checkpoints hold.
        # A pass with a given place is not one that all workers run.
        if name == "_generate" or (self._interval is Interval.PASS and self._place is None):
            self.flush()
        return result

    def _can_defer_inside_override(self, name: str, place: _Place) -> bool:
        """Return whether a balanced pass runs an override that is declared not to read the metrics."""
        if self._plan is None or place.labels is None or not self.is_tested:
            return False
        has_override = self._plan.obstacle not in ("", causes.TENSOR_PARALLELISM)
        is_base_stock = is_defined_in(getattr(self._trl_class, name), (self.row.module,))
        return has_override and is_base_stock and self._plan.reader.interval is Interval.LOG

    @contextmanager
    def _defer_base_method(self, name: str, place: _Place) -> Iterator[None]:
        """Defer TRL's method in its class, where ``super()`` finds it. An override may call it repeatedly."""
        method = getattr(self._trl_class, name)
        calls = itertools.count()

        def deferred(trainer: object, *args: object, **kwargs: object) -> object:
            if trainer is not self._trainer:
                return method(trainer, *args, **kwargs)
            own = place._replace(call=next(calls))
            return self._call_locally(lambda alone: method(alone, *args, **kwargs), self.row, own)

        # A worker without any entry would skip the next flush.
        self._passes.append(((self._trainer.state.global_step, "train", place.round, 0), {}))
        setattr(self._trl_class, name, deferred)
        try:
            yield
        finally:
            setattr(self._trl_class, name, method)

    def _call_locally(
        self, run: Callable[[object], object], row: table.KnownTrainer, place: _Place
    ) -> object:
        """Call ``run`` with a trainer that gathers nothing, and keep what it logs."""
        trainer = self._trainer
        mode = "train" if trainer.model.training else "eval"
        call = _LocalCall(trainer, row, place.rank)
        collectives = (
            ("gather_for_metrics", "gather", "reduce") if self.is_tested else ("gather_for_metrics",)
        )
        alone = Overlay(
            trainer,
            accelerator=Overlay(trainer.accelerator, **{c: partial(call.answer, c) for c in collectives}),
            state=Overlay(trainer.state, num_input_tokens_seen=0),
            _metrics={mode: call.logged},
            _total_train_tokens=0,
        )
        result = run(alone)
        if call.logged.get(table.TOKENS) and not place.call:
            call.logged[table.TOKENS][-1] += place.missing_tokens
        key = trainer.state.global_step, mode, place.round, place.call
        self._passes.append((key, call.collect_values() if place.keep else {}))
        return result

    def _choose_row(self, name: str, place: _Place) -> table.KnownTrainer | None:
        """Return the row that holds for a call, or None if it must gather for itself."""
        if self._plan is None or self._plan.obstacle or self._is_local:
            return None
        if self.is_tested:  # a rollout_func is handed the trainer, and may gather with it
            return None if name == "_generate" and self._trainer.rollout_func else self.row
        if self.row is table.SFT and (labels := place.labels) is not None:
            return self.row._replace(weights=dict.fromkeys(self.row.weights, lambda _: labels))
        return None

    def _log_round(self, logged: dict[str, list[float]], passes: list[_Values]) -> None:
        parts = defaultdict[str, list[tuple[float, float]]](list)
        for values in passes:
            for name, part in values.items():
                parts[name].append(part)
        combined = {name: _combine(name, found) for name, found in parts.items()}
        for name, (first, second) in self.row.differences.items():
            if first in combined and second in combined:
                combined[name] = combined[first] - combined[second]
        for name, value in combined.items():
            if name == table.TOKENS:
                logged[name] = [self._add_tokens(int(value))]
            else:
                logged[name].append(value)

    def _add_tokens(self, count: int) -> int:
        if self.row is table.GRPO:
            self._trainer.state.num_input_tokens_seen += count
            return int(self._trainer.state.num_input_tokens_seen)
        self._trainer._total_train_tokens += count
        return int(self._trainer._total_train_tokens)


def _combine(name: str, parts: list[tuple[float, float]]) -> float:
    """Return a round's value of a metric from its passes' values and weights."""
    if name == table.TOKENS:
        return sum(value for value, _ in parts)
    if not (counted := [part for part in parts if part[1]]):
        return parts[0][0]  # what TRL logs for no rows
    values, weights = zip(*counted, strict=True)
    if name in table.MINIMA | table.MAXIMA:
        return float(np.min(values) if name in table.MINIMA else np.max(values))
    return float(np.average(values, weights=weights))

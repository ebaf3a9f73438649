"""Run a Trainer's ``evaluation_loop`` between hosts without an exchange in each batch.

The stock loop still accumulates, calls the callbacks and computes the metrics. Its ``prediction_step``
returns the results of all workers, so that nothing is left to gather.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
from accelerate.data_loader import DataLoaderDispatcher
from accelerate.utils import honor_type
from torch import Tensor

from hf_decentral.job.balance.heads import STOCK, is_defined_in, is_method_defined_in
from hf_decentral.sync.replicas.machines import get_machine
from hf_decentral.trainer import data
from hf_decentral.trainer.evaluation.limits import (
    Freedom,
    Limit,
    compare_replicas,
    describe_replica,
    find_limit,
)
from hf_decentral.trainer.evaluation.rounds import (
    PADDING,
    Result,
    SharedRounds,
    agree_on_metrics,
    get_main_input,
    list_leaves,
)
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.patching import temporarily_set_attributes


def run_evaluation_loop(
    trainer: PluginTrainer, loop: Callable[..., Any], dataloader: Any, *args: Any, **kwargs: Any
) -> Any:
    """Run ``evaluation_loop`` with the results of DDP, or under ``same_batch`` of a single process."""
    if not trainer.plugin.settings.same_batch:
        return _evaluate_as_ddp(trainer, loop, dataloader, *args, **kwargs)
    if trainer.plugin.processes == 1:
        return loop(dataloader, *args, **kwargs)
    from hf_decentral.trainer.evaluation.same_batch import evaluate_as_one_process, find_unsharded_loader

    if (unsharded := find_unsharded_loader(trainer, dataloader, _has_stock_gather(trainer))) is None:
        return _evaluate_as_ddp(trainer, loop, dataloader, *args, **kwargs)
    output = evaluate_as_one_process(trainer, lambda loader: loop(loader, *args, **kwargs), unsharded)
    trainer.callback_handler.eval_dataloader = dataloader  # a callback may gather over it
    return output


def _evaluate_as_ddp(
    trainer: PluginTrainer, loop: Callable[..., Any], dataloader: Any, *args: Any, **kwargs: Any
) -> Any:
    """Run ``evaluation_loop`` so that the rows that pad the last batch do not count.

    It communicates only if the stock loop does, since a script may run its own loop on one worker alone.
    """
    plugin = trainer.plugin
    accelerator = trainer.accelerator
    if not _has_stock_gather(trainer):
        return loop(dataloader, *args, **kwargs)
    # Seq2SeqTrainer counts the rows that pad the last batch, so metrics would depend on the world size.
    trainer.gather_function = partial(
        accelerator.gather_for_metrics, use_gather_object=trainer.args.eval_use_gather_object
    )
    if plugin.processes == 1 or not is_method_defined_in(trainer, "evaluation_loop", ()):
        return loop(dataloader, *args, **kwargs)
    with ExitStack() as patches:
        if _is_loop_known_to_gather(trainer, dataloader):
            if (rounds := _create_rounds(trainer, dataloader)) is None:
                return loop(dataloader, *args, **kwargs)
            loader = _ReplayingLoader(trainer, dataloader, patches, rounds)
        else:
            loader = _ReplayingLoader(trainer, dataloader, patches)
        output = loop(loader, *args, **kwargs)
    if (rounds := loader.rounds) is None:
        return output
    if (costs := rounds.costs).batches:
        batches = rounds.count / rounds.host_share
        metrics_seconds = time.perf_counter() - rounds.ended_at
        plugin.report.record_evaluation(batches * costs.seconds / costs.batches + metrics_seconds)
    if rounds.has_recomputed:
        agree_on_metrics(trainer, output.metrics)
    return output


def _has_stock_gather(trainer: PluginTrainer) -> bool:
    """Return whether ``gather_function`` is Accelerate's; a script's own may keep results on their worker."""
    function = getattr(trainer.gather_function, "func", trainer.gather_function)
    given = (trainer.accelerator.gather, trainer.accelerator.gather_for_metrics)
    return function in given or is_defined_in(function, ("accelerate.", *STOCK))


def _is_loop_known_to_gather(trainer: PluginTrainer, loader: Any) -> bool:
    """Return whether the stock loop communicates; an own ``prediction_step`` may return nothing to gather."""
    is_sharded = bool(trainer.plugin.backend.sharding)
    is_stock_step = is_method_defined_in(trainer, "prediction_step", ("trl.",))
    return is_sharded or is_stock_step or isinstance(loader, DataLoaderDispatcher)


def _create_rounds(trainer: PluginTrainer, loader: Any) -> SharedRounds | None:
    """Agree on how far to depart from the stock loop; return None for not at all. Collective."""
    if trainer.plugin.backend.sharding:
        if not trainer._is_plain_ddp:
            data.gather_and_compare_eval_data(trainer, loader, None)
        return None
    trl_metrics = trainer._deferred_metrics
    gather = trainer._make_desync_detecting_gather("an evaluation")
    local_limit = find_limit(trainer, loader, trl_metrics is not None and trl_metrics.is_local_in_evaluation)
    replica = describe_replica(trainer) if local_limit.freedom is Freedom.ANYWHERE else None
    report = get_machine(), tuple(local_limit), replica, _describe_unchecked_samples(trainer, loader)
    reports = (
        gather(report)
        if trainer._is_plain_ddp
        else data.gather_and_compare_eval_data(trainer, loader, report)
    )
    machines, limits, replicas, samples = zip(*reports, strict=True)
    if all(samples):
        from hf_decentral.trainer.evaluation.stored_data import warn_of_mixed_samples

        warn_of_mixed_samples(samples, machines)
    hosts = trainer.plugin.handler.config.hosts or machines
    if len(set(hosts)) == 1:
        return None
    limit = min(Limit(Freedom(freedom), reason) for freedom, reason in limits)
    if limit.freedom is Freedom.ANYWHERE:
        limit = compare_replicas(replicas)
    limit.announce()
    if limit.freedom is Freedom.NONE:
        return None
    rounds = SharedRounds(trainer, loader, gather, is_movable=limit.freedom is Freedom.ANYWHERE)
    rounds.trl_metrics = trl_metrics if limit.freedom is Freedom.ANYWHERE else None
    rounds.host_share = hosts.count(hosts[trainer.accelerator.process_index]) / len(hosts)
    return rounds


def _describe_unchecked_samples(trainer: PluginTrainer, loader: object) -> object:
    """Return the data's fingerprint; None on one machine, or inside ``train()``, which has compared it."""
    processes = trainer.plugin.processes
    hosts = trainer.plugin.handler.config.hosts or ()
    spans_machines = len(set(hosts)) > 1 or int(os.environ.get("LOCAL_WORLD_SIZE", processes)) < processes
    if trainer.is_in_train or not spans_machines:
        return None
    from hf_decentral.trainer.evaluation.stored_data import describe_samples

    return describe_samples(loader)


class _ReplayingLoader:
    """Stands for the loader in the stock loop, and patches the Trainer for as long as that iterates.

    Without ``rounds``, it leaves batches to the stock loop until that has gathered, and creates them then.
    """

    def __init__(
        self, trainer: PluginTrainer, loader: Any, patches: ExitStack, rounds: SharedRounds | None = None
    ) -> None:
        self._trainer = trainer
        self._loader = loader
        self._patches = patches
        self.rounds = rounds
        self._results: list[Result] = []
        self._gathered: list[object] = []  # what already holds all workers' rows
        self._first_round = 0
        self.dataset = getattr(loader, "dataset", None)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        self._trainer.callback_handler.eval_dataloader = self._loader
        iterator = iter(self._loader)
        if self.rounds is None:
            yield from self._iterate_until_gathered(iterator)
        if self.rounds is None:
            yield from iterator
        else:
            yield from self._replay_rounds(self.rounds, iterator)

    def _iterate_until_gathered(self, iterator: Iterator[Any]) -> Iterator[Any]:
        gather = self._trainer.gather_function
        has_gathered = False

        def record_gather(value: object) -> object:
            nonlocal has_gathered
            has_gathered = True
            return gather(value)

        for inputs in iterator:
            with self._patches:
                self._set(gather_function=record_gather)
                yield inputs
            self._first_round += 1
            if has_gathered:
                self.rounds = _create_rounds(self._trainer, self._loader)
                return

    def _replay_rounds(self, rounds: SharedRounds, iterator: Iterator[Any]) -> Iterator[Any]:
        self._rounds = rounds
        batches = rounds.read_batches(iterator, self._first_round)
        if (first := next(batches, None)) is None:
            return
        self._computed = self._rounds.compute_rounds(first, batches)
        self._batch = first
        while True:
            with self._patches:
                self._patch()
                yield self._batch.copy_inputs_to(self._trainer.args.device)
            self._gathered = []
            if (following := next(self._computed, None)) is None:
                break
            self._batch, self._results = following
        next(iterator, None)  # lets the loader finish

    def _patch(self) -> None:
        trainer = self._trainer
        accelerator = self._trainer.accelerator
        pad = partial(self._pad, accelerator.pad_across_processes)
        self._patches.enter_context(temporarily_set_attributes(accelerator, pad_across_processes=pad))
        gather = trainer.gather_function
        self._set(prediction_step=self._replay_step, preprocess_logits_for_metrics=None)
        self._set(gather_function=lambda value: value if self._is_gathered(value) else gather(value))

    def _set(self, **attributes: object) -> None:
        self._patches.enter_context(temporarily_set_attributes(self._trainer, **attributes))

    def _replay_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Result:
        """Return the round's loss, logits and labels."""
        if self._batch.round == self._first_round:  # only now are the loop's model and arguments known
            self._patches.close()
            step = self._trainer.prediction_step
            self._rounds.step = lambda given: step(model, given, *args, **kwargs)
            _, self._results = next(self._computed)
            self._patch()
        self._loader.end_of_dataloader = self._batch.is_last
        if len(self._results) == 1:
            return self._results.pop()[:3]
        losses, logits, labels, main_inputs = zip(*self._results, strict=True)
        self._results.clear()
        if (main := get_main_input(self._trainer, inputs)) is not None:
            prepare = self._trainer._prepare_input
            self._set(_prepare_input=lambda x: self._merge(main_inputs) if x is main else prepare(x))
        # The loop repeats a batch's loss for each of its rows.
        loss = SimpleNamespace(
            repeat=lambda rows: self._merge([part_loss.repeat(rows) for part_loss in losses])
        )
        return None if losses[0] is None else loss, self._merge(logits), self._merge(labels)

    def _merge(self, parts: Sequence[Any]) -> Any:
        rows = self._loader.remainder if self._batch.is_last and self._loader.remainder > 0 else None
        merged = _concatenate(parts, rows, self._trainer.args.device)
        self._gathered.append(merged)
        return merged

    def _pad(self, pad: Callable[..., Any], tensor: Any, *args: Any, **kwargs: Any) -> Any:
        # preprocess_logits_for_metrics may have returned objects, which are gathered as they are.
        if self._is_gathered(tensor) or not all(isinstance(leaf, Tensor) for leaf in list_leaves(tensor)):
            return tensor
        return pad(tensor, *args, **kwargs)

    def _is_gathered(self, value: object) -> bool:
        return any(value is merged for merged in self._gathered)


def _concatenate(parts: Sequence[Any], rows: int | None, device: torch.device) -> Any:
    """Pad and join the workers' nested tensors, and keep the first ``rows``."""
    if (first := parts[0]) is None:
        return None
    if isinstance(first, Mapping):
        return {key: _concatenate([part[key] for part in parts], rows, device) for key in first}
    if isinstance(first, tuple | list):
        return honor_type(first, (_concatenate(same, rows, device) for same in zip(*parts, strict=True)))
    tensors = torch.atleast_1d(*parts)
    lengths, *sizes = zip(*(tensor.shape for tensor in tensors), strict=True)
    joined = torch.empty((sum(lengths), *map(max, sizes)), dtype=first.dtype, device=device)
    for place, tensor in zip(joined.split(lengths), tensors, strict=True):
        if place.shape != tensor.shape:
            place.fill_(PADDING)
        place[tuple(map(slice, tensor.shape))] = tensor.detach()
    return joined[:rows]

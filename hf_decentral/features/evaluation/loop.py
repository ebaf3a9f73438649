"""Run a Trainer's ``evaluation_loop`` between hosts without an exchange in each batch.

The stock loop still accumulates, calls the callbacks and computes the metrics. Its ``prediction_step``
returns the results of all workers, so that nothing is left to gather.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
from accelerate.data_loader import DataLoaderDispatcher
from accelerate.utils import honor_type
from torch import Tensor

from hf_decentral import features
from hf_decentral.features.evaluation.limits import (
    Freedom,
    Limit,
    MixedSamplesError,
    compare_replicas,
    describe_replica,
    find_evaluation_limit,
)
from hf_decentral.features.evaluation.rounds import (
    PADDING,
    Result,
    SharedRounds,
    agree_on_metrics,
    get_main_input,
    list_leaves,
)
from hf_decentral.sync.replicas.machines import get_machine
from hf_decentral.trainer import data
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.upstream import is_method_defined_in
from hf_decentral.utils.patching import temporarily_set_attributes


def evaluate_in_rounds(trainer: PluginTrainer, loop: Callable[[Any], Any], dataloader: Any) -> Any:
    """Run the stock ``loop`` on a loader, with its results and as few exchanges as the script allows.

    It communicates only if the stock loop does, since a script may run its own loop on one worker alone.
    """
    with ExitStack() as patches:
        if _is_loop_known_to_gather(trainer, dataloader):
            try:
                rounds = _create_rounds(trainer, dataloader)
            except MixedSamplesError:
                # An error would lose a model that the script has yet to save, so each worker reads all of
                # its own copy.
                output = features.evaluate_own_copy(trainer, loop, dataloader)
                if output is None:
                    raise
                return output
            if rounds is None:
                return loop(dataloader)
            loader = _ReplayingLoader(trainer, dataloader, patches, rounds)
        else:
            loader = _ReplayingLoader(trainer, dataloader, patches)
        output = loop(loader)

    if loader.rounds is not None and loader.rounds.has_recomputed:
        agree_on_metrics(trainer, output.metrics)
    return output


def _is_loop_known_to_gather(trainer: PluginTrainer, loader: Any) -> bool:
    """Return whether the stock loop communicates; a custom ``prediction_step`` may return no tensors."""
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
    is_local_trl = trl_metrics is not None and trl_metrics.is_local_in_evaluation
    local_limit = find_evaluation_limit(trainer, loader, is_local_trl)
    replica = describe_replica(trainer) if local_limit.freedom is Freedom.ANYWHERE else None
    report = get_machine(), tuple(local_limit), replica, _describe_unchecked_samples(trainer, loader)
    if trainer._is_plain_ddp:
        reports = gather(report)
    else:
        reports = data.gather_and_compare_eval_data(trainer, loader, report)
    machines, limits, replicas, samples = zip(*reports, strict=True)
    if all(samples):
        features.check_shares_fit_together(loader, samples, gather)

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
    return rounds


def _describe_unchecked_samples(trainer: PluginTrainer, loader: object) -> object:
    """Return the data's fingerprint; None on one machine, or inside ``train()``, which has compared it."""
    processes = trainer.plugin.processes
    hosts = trainer.plugin.handler.config.hosts or ()
    spans_machines = len(set(hosts)) > 1 or int(os.environ.get("LOCAL_WORLD_SIZE", processes)) < processes
    if trainer.is_in_train or not spans_machines or not features.is_installed("comparison"):
        return None
    return features.describe_samples(loader)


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
        self._merged_results: list[object] = []  # These need no gather: they hold all samples.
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
                self._patch_trainer(gather_function=record_gather)
                yield inputs
            self._first_round += 1
            if has_gathered:
                self.rounds = _create_rounds(self._trainer, self._loader)
                return

    def _replay_rounds(self, rounds: SharedRounds, iterator: Iterator[Any]) -> Iterator[Any]:
        self._rounds = rounds
        batches = rounds.read_batches(iterator, self._first_round)
        first = next(batches, None)
        if first is None:
            return
        self._computed_rounds = self._rounds.compute_rounds(first, batches)
        self._batch = first
        while True:
            with self._patches:
                self._patch_for_replay()
                yield self._batch.copy_inputs_to(self._trainer.args.device)
            self._merged_results = []
            following = next(self._computed_rounds, None)
            if following is None:
                break
            self._batch, self._results = following
        next(iterator, None)  # This lets Accelerate's loader run the code after its last batch.

    def _patch_for_replay(self) -> None:
        trainer = self._trainer
        accelerator = self._trainer.accelerator
        pad = partial(self._pad_unless_gathered, accelerator.pad_across_processes)
        self._patches.enter_context(temporarily_set_attributes(accelerator, pad_across_processes=pad))
        gather = trainer.gather_function
        self._patch_trainer(prediction_step=self._replay_step, preprocess_logits_for_metrics=None)
        self._patch_trainer(
            gather_function=lambda value: value if self._is_gathered(value) else gather(value)
        )

    def _patch_trainer(self, **attributes: object) -> None:
        self._patches.enter_context(temporarily_set_attributes(self._trainer, **attributes))

    def _replay_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Result:
        """Return the round's loss, logits and labels."""
        # Only this first call shows which model and arguments the stock loop passes.
        if self._batch.round == self._first_round:
            self._patches.close()
            step = self._trainer.prediction_step
            self._rounds.step = lambda given: step(model, given, *args, **kwargs)
            _, self._results = next(self._computed_rounds)
            self._patch_for_replay()
        self._loader.end_of_dataloader = self._batch.is_last
        if len(self._results) == 1:
            return self._results.pop()[:3]
        losses, logits, labels, main_inputs = zip(*self._results, strict=True)
        self._results.clear()
        main_input = get_main_input(self._trainer, inputs)
        if main_input is not None:
            prepare = self._trainer._prepare_input

            def prepare_or_merge(value: Any) -> Any:
                return self._merge_worker_results(main_inputs) if value is main_input else prepare(value)

            self._patch_trainer(_prepare_input=prepare_or_merge)

        def repeat_losses(samples: int) -> Any:
            return self._merge_worker_results([worker_loss.repeat(samples) for worker_loss in losses])

        # The stock loop calls loss.repeat(batch_size), which has to repeat each worker's loss by itself.
        loss = None if losses[0] is None else SimpleNamespace(repeat=repeat_losses)
        return loss, self._merge_worker_results(logits), self._merge_worker_results(labels)

    def _merge_worker_results(self, parts: Sequence[Any]) -> Any:
        samples = self._loader.remainder if self._batch.is_last and self._loader.remainder > 0 else None
        merged = _concatenate(parts, samples, self._trainer.args.device)
        self._merged_results.append(merged)
        return merged

    def _pad_unless_gathered(self, pad: Callable[..., Any], tensor: Any, *args: Any, **kwargs: Any) -> Any:
        # preprocess_logits_for_metrics may have returned objects, which are gathered as they are.
        if self._is_gathered(tensor) or not all(isinstance(leaf, Tensor) for leaf in list_leaves(tensor)):
            return tensor
        return pad(tensor, *args, **kwargs)

    def _is_gathered(self, value: object) -> bool:
        return any(value is merged for merged in self._merged_results)


def _concatenate(parts: Sequence[Any], samples: int | None, device: torch.device) -> Any:
    """Pad and join the workers' nested tensors, and keep the first ``samples``."""
    first = parts[0]
    if first is None:
        return None
    if isinstance(first, Mapping):
        return {key: _concatenate([part[key] for part in parts], samples, device) for key in first}
    if isinstance(first, tuple | list):
        return honor_type(first, (_concatenate(same, samples, device) for same in zip(*parts, strict=True)))
    tensors = torch.atleast_1d(*parts)
    lengths, *sizes = zip(*(tensor.shape for tensor in tensors), strict=True)
    joined = torch.empty((sum(lengths), *map(max, sizes)), dtype=first.dtype, device=device)
    for target, tensor in zip(joined.split(lengths), tensors, strict=True):
        if target.shape != tensor.shape:
            target.fill_(PADDING)
        target[tuple(map(slice, tensor.shape))] = tensor.detach()
    return joined[:samples]

"""Run a Trainer's ``evaluation_loop`` between hosts without an exchange in each batch.

The stock loop still accumulates, calls the callbacks and computes the metrics. Its ``prediction_step``
returns the results of all workers, so that nothing is left to gather.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
from accelerate.utils import honor_type
from torch import Tensor

from hf_decentral.balance.heads import is_method_defined_in
from hf_decentral.patching import temporarily_set_attributes
from hf_decentral.plugin.launch import get_sharding_backend_name
from hf_decentral.trainer import data
from hf_decentral.trainer.evaluation_rounds import PADDING, Result, SharedRounds, get_main_input, list_leaves
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.known_evaluation import Freedom, find_freedom, sample_weights
from hf_decentral.workers.machines import get_machine

_WEIGHT_TOLERANCE = 1e-3  # replicas on different hardware differ by rounding


def run_evaluation_loop(
    trainer: PluginTrainer, loop: Callable[..., Any], dataloader: Any, *args: Any, **kwargs: Any
) -> Any:
    """Run ``evaluation_loop`` so that the rows that pad the last batch do not count. Collective."""
    plugin, gather = trainer.plugin, trainer._make_desync_detecting_gather("evaluate() or predict()")
    if not trainer._is_plain_ddp:
        data.check_same_eval_data(dataloader, gather)
    # Seq2SeqTrainer counts the rows that pad the last batch, so metrics would depend on the world size.
    trainer.gather_function = partial(
        trainer.accelerator.gather_for_metrics, use_gather_object=trainer.args.eval_use_gather_object
    )
    is_replicated = plugin.processes > 1 and not get_sharding_backend_name(trainer.accelerator)
    if not is_replicated or not is_method_defined_in(trainer, "evaluation_loop", ()):
        return loop(dataloader, *args, **kwargs)
    trl_metrics = trainer._deferred_metrics
    freedom = find_freedom(
        trainer, dataloader, trl_metrics is not None and trl_metrics.is_local_in_evaluation
    )
    gather = trainer._make_desync_detecting_gather("an evaluation")
    sample = sample_weights(trainer) if freedom is Freedom.ANYWHERE else None
    machines, freedoms, weights = zip(*gather((get_machine(), freedom, sample)), strict=True)
    hosts = plugin.handler.config.hosts or machines
    if len(set(hosts)) == 1 or min(freedoms) is Freedom.NONE:
        return loop(dataloader, *args, **kwargs)
    is_movable = min(freedoms) is Freedom.ANYWHERE and all(
        (own - weights[0]).abs().max() < _WEIGHT_TOLERANCE for own in weights
    )
    rounds = SharedRounds(trainer, dataloader, gather, is_movable)
    rounds.trl_metrics = trl_metrics if is_movable else None
    with ExitStack() as patches:
        output = loop(_ReplayingLoader(trainer, dataloader, rounds, patches), *args, **kwargs)
    if (costs := rounds.costs).batches:
        batches = rounds.count * len(hosts) / hosts.count(hosts[trainer.accelerator.process_index])
        metrics_seconds = time.perf_counter() - rounds.ended_at
        plugin.report.record_evaluation(batches * costs.seconds / costs.batches + metrics_seconds)
    if rounds.has_recomputed:  # hardware rounds differently, but all must choose the same best checkpoint
        numbers = {name: value for name, value in output.metrics.items() if isinstance(value, int | float)}
        output.metrics.update(gather(numbers)[0])
    return output


class _ReplayingLoader:
    """Stands for the loader in the stock loop, and patches the Trainer for as long as that iterates."""

    def __init__(self, trainer: PluginTrainer, loader: Any, rounds: SharedRounds, patches: ExitStack) -> None:
        self._trainer, self._loader, self._rounds, self._patches = trainer, loader, rounds, patches
        self._results: list[Result] = []
        self._gathered: list[object] = []  # what already holds all workers' rows
        self.dataset = loader.dataset

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        self._trainer.callback_handler.eval_dataloader = self._loader
        iterator = iter(self._loader)
        batches = self._rounds.read_batches(iterator)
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
        trainer, accelerator = self._trainer, self._trainer.accelerator
        pad = partial(self._pad, accelerator.pad_across_processes)
        self._patches.enter_context(temporarily_set_attributes(accelerator, pad_across_processes=pad))
        gather = trainer.gather_function
        self._set(prediction_step=self._replay_step, preprocess_logits_for_metrics=None)
        self._set(gather_function=lambda value: value if self._is_gathered(value) else gather(value))

    def _set(self, **attributes: object) -> None:
        self._patches.enter_context(temporarily_set_attributes(self._trainer, **attributes))

    def _replay_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Result:
        """Return the round's loss, logits and labels."""
        if self._batch.round == 0:  # only now are the loop's model and arguments known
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
        loss = SimpleNamespace(repeat=lambda rows: self._merge([own.repeat(rows) for own in losses]))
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

"""Divide the passes of an evaluation in which every worker iterates over all batches.

The workers read some batches ahead, compute a share each, and exchange the results. A batch without a result
is computed by all of them when the loop reaches it, so sharing can stop at any batch.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, nullcontext, suppress
from copy import copy
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple, NoReturn

from accelerate.utils import send_to_device
from torch import Tensor

from hf_decentral.features.comparison import stored_data
from hf_decentral.features.comparison.fingerprint import compute_rows_checksum
from hf_decentral.features.evaluation import rounds
from hf_decentral.features.evaluation.plan import Costs, Delivery, Plan, assign_batches
from hf_decentral.features.same_batch.unsharded import UnshardedLoader
from hf_decentral.features.trl.table import TOKENS
from hf_decentral.sync.transport.interception import PassInterrupted, count_backend_calls, watch_collectives
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.combinations import SAME_BATCH
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.log import print_notice_once_per_terminal
from hf_decentral.utils.patching import temporarily_set_attributes

_LOCAL_BANDWIDTH = 4e9  # in bit/s, assumed for serialized results inside a machine
_MAX_ROUND_BYTES = 2**28  # results pass through host memory
_COMMUNICATES = "the model communicates in its pass"


def announce_repeated_passes(cause: str) -> None:
    """Say once why an evaluation is no faster than on one worker."""
    print_notice_once_per_terminal(
        f"evaluation: under {SAME_BATCH} every worker computes all batches, because {cause}."
    )


class _Result(NamedTuple):
    outputs: tuple[Any, Any, Any]  # the loss, logits and labels
    trl_metrics: dict[str, list[float]]


@dataclass
class _Batch:
    inputs: Any
    is_last: bool
    result: _Result | None = None


class SharedPasses:
    """Stands for the loader in the stock loop, and answers its ``prediction_step``.

    Args:
        local_workers: the number of processes on this machine.
    """

    def __init__(self, trainer: PluginTrainer, loader: UnshardedLoader, local_workers: int) -> None:
        self._trainer = trainer
        self._loader = loader
        self._local_workers = local_workers
        self._rank = trainer.accelerator.process_index
        self._workers = trainer.accelerator.num_processes
        self._device = trainer.args.device
        self._preprocess = trainer.preprocess_logits_for_metrics
        self._is_sharded = bool(trainer.plugin.backend.sharding)
        self._patches = ExitStack()
        self._costs = Costs()
        self._obstacle = ""  # what this worker has seen that ends the sharing
        self.dataset = loader.dataset

    def run(self, loop: Callable[[Any], Any]) -> Any:
        """Return the output of the stock loop. Collective."""
        self._step = self._trainer.prediction_step
        with self._patches:
            return loop(self)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        replaced = {"prediction_step": self._answer_step, "preprocess_logits_for_metrics": None}
        self._patches.enter_context(temporarily_set_attributes(self._trainer, **replaced))
        self._patches.enter_context(temporarily_set_attributes(self._loader, device=None))
        self._trainer.callback_handler.eval_dataloader = self._loader
        iterator = iter(self._loader)
        for batch in self._add_results(self._read_batches(iterator)):
            self._batch = batch
            yield self._load_inputs(batch)
        next(iterator, None)  # lets the loader finish
        self._patches.close()

    def _read_batches(self, iterator: Iterator[Any]) -> Iterator[_Batch]:
        """Yield all batches, and leave the loader active, since Accelerate asks it for the end."""
        for inputs in iterator:
            is_last = self._loader.end_of_dataloader
            yield _Batch(inputs, is_last)
            if is_last:
                return

    def _load_inputs(self, batch: _Batch) -> Any:
        self._loader.end_of_dataloader = batch.is_last
        return send_to_device(copy(batch.inputs), self._device)  # a BatchEncoding itself would move

    def _add_results(self, batches: Iterator[_Batch]) -> Iterator[_Batch]:
        """Yield the batches in order. All workers compute the first, to see its costs and side effects."""
        first = list(islice(batches, 1))
        yield from first
        plan = self._share(first, None)
        while plan is not None:
            size = self._workers * (plan.rounds if plan.delivery is Delivery.TOGETHER else 1)
            ahead = deque(islice(batches, size))
            plan = self._share(ahead, plan)
            while ahead:
                yield ahead.popleft()
        pacer = rounds.Pacer(self._trainer)
        for batch in batches:
            yield batch
            pacer.advance()

    def _share(self, batches: Sequence[_Batch], plan: Plan | None) -> Plan | None:
        """Give these batches their results. Return the next plan, or None to stop sharing. Collective."""
        checksum = compute_rows_checksum([rounds.list_leaves(batch.inputs) for batch in batches])
        fingerprint = tuple(batch.is_last for batch in batches), checksum
        results = {} if plan is None else self._compute_share(batches, plan)
        with watch_collectives(lambda _: None):  # these are not the script's
            return self._exchange(batches, results, fingerprint)

    def _compute_share(self, batches: Sequence[_Batch], plan: Plan) -> dict[int, _Result]:
        results = {}
        seconds = plan.seconds if plan.seconds and not self._is_sharded else [1.0] * self._workers
        owners = assign_batches(len(batches), seconds)
        watch = nullcontext() if self._is_sharded else watch_collectives(self._interrupt_pass)
        with suppress(PassInterrupted), watch:
            for index, batch in enumerate(batches):
                if owners[index] == self._rank:
                    results[index] = send_to_device(self._compute(self._load_inputs(batch)), "cpu")
        if self._is_sharded and len(results) < owners.count(0):  # the others need this process's shards
            self._compute(self._load_inputs(batches[0]))
        return results

    def _interrupt_pass(self, name: str) -> NoReturn:
        self._obstacle = _COMMUNICATES
        raise PassInterrupted

    def _exchange(
        self, batches: Sequence[_Batch], results: dict[int, _Result], fingerprint: object
    ) -> Plan | None:
        trainer = self._trainer
        link = trainer.plugin.handler.state.link, read_launch_info().round_trip
        gather = trainer._make_desync_detecting_gather("an evaluation")
        sent = {index: tuple(result) for index, result in results.items()}
        gathered = gather((sent, fingerprint, self._obstacle, self._costs, *link))
        shares, fingerprints, obstacles, costs, links, round_trips = zip(*gathered, strict=True)
        ends, checksums = zip(*fingerprints, strict=True)
        if len(set(ends)) > 1 or (len(set(checksums)) > 1 and not self._reads_equal_samples):
            announce_repeated_passes(
                "their loaders yield different batches. The first worker's metrics count, and each worker "
                "gets the predictions of its own samples"
            )
            return None
        for share in shares:
            for index, result in share.items():
                batches[index].result = _Result(*result)
        if not batches or batches[-1].is_last:
            return None
        if cause := max(obstacles):
            announce_repeated_passes(cause)
            return None
        is_local = self._local_workers == self._workers
        bandwidth = _LOCAL_BANDWIDTH if is_local else rounds.find_bandwidth(trainer, costs, links[0], True)
        plan = rounds.plan_rounds(trainer, costs, bandwidth, True, max(round_trips))
        is_too_large = sum(each.result_bytes / each.batches for each in costs) > _MAX_ROUND_BYTES
        return None if plan.delivery is Delivery.RECOMPUTED or is_too_large else plan

    @cached_property
    def _reads_equal_samples(self) -> bool:
        """Whether the workers' batches differ only by random transforms, as of a masking collator.

        Collective the first time.
        """
        gather = self._trainer._make_desync_detecting_gather("an evaluation")
        return self._loader.is_sequential and stored_data.are_known_equal(
            gather(stored_data.describe_samples(self._loader))
        )

    def _answer_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Return the current batch's loss, logits and labels, and log its metrics of TRL."""
        if not self._costs.batches:  # only now are the loop's model and arguments known
            self._predict: Callable[[Any], Any] = lambda given: self._step(model, given, *args, **kwargs)
            outputs, metrics = self._compute_first(inputs)
        elif self._batch.result is None:
            outputs, metrics = self._compute(inputs)
        else:
            outputs, metrics = send_to_device(self._batch.result, self._device)
        for name, values in metrics.items():
            logged = self._get_trl_metrics()["eval"][name]
            if name == TOKENS:
                logged.clear()
            logged.extend(values)
        return outputs

    def _compute_first(self, inputs: Any) -> _Result:
        random_state = rounds.get_random_state(self._device)
        calls = count_backend_calls(self._device)
        result = self._compute(inputs)
        if not self._is_sharded and calls != count_backend_calls(self._device):
            self._obstacle = _COMMUNICATES
        if not random_state.equal(rounds.get_random_state(self._device)):
            self._obstacle = "the model draws random numbers"
        if not all(isinstance(leaf, Tensor) for leaf in rounds.list_leaves(result.outputs)):
            self._obstacle = "the results hold more than tensors"
        return result

    def _compute(self, inputs: Any) -> _Result:
        began = time.perf_counter()
        input_bytes = rounds.count_bytes(inputs)
        by_mode = self._get_trl_metrics()
        earlier = by_mode["eval"]
        by_mode["eval"] = defaultdict(list)
        try:
            loss, logits, labels = self._predict(inputs)
        finally:
            metrics = by_mode["eval"]
            by_mode["eval"] = earlier
        if logits is not None and self._preprocess is not None:
            logits = self._preprocess(logits, labels)
        seconds = read_clock_after_device_sync(self._device) - began
        self._costs.add_batch(seconds, input_bytes, rounds.count_bytes((loss, logits, labels)))
        return _Result((loss, logits, labels), dict(metrics))

    def _get_trl_metrics(self) -> dict[str, dict[str, list[float]]]:
        trainer: Any = self._trainer
        return {"eval": {}} if trainer._deferred_metrics is None else trainer._metrics

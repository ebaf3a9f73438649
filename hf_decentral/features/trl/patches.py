"""Adapt one instance of a TRL trainer to a slow link and to separate disks."""

from __future__ import annotations

import math
import socket
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from hf_decentral.features.trl import causes, table
from hf_decentral.features.trl.interface import TrlTrainer
from hf_decentral.features.trl.metrics import DeferredMetrics
from hf_decentral.features.trl.reference import shard_reference_by_layer
from hf_decentral.job.checkpoint.disks import elect_one_writer_per_disk
from hf_decentral.trainer.upstream import is_method_defined_in
from hf_decentral.utils import network
from hf_decentral.utils.log import format_with_unit, warn_once
from hf_decentral.utils.patching import (
    Method,
    Overlay,
    TrainerLayer,
    install_wrappers,
    temporarily_set_attributes,
    wraps_method,
)

_PRECOMPUTE = "_precompute_ref_logps"
_SCORE = "_generate_and_score_completions"


def patch_trl_before_init(trainer: TrlTrainer) -> None:
    """Patch what TRL's constructors call."""
    shard_reference_by_layer(type(trainer))
    if hasattr(trainer, _PRECOMPUTE) and is_method_defined_in(trainer, _PRECOMPUTE, ("trl.",)):
        install_wrappers(trainer, partial(_precompute_on_each_disk, trainer))


def patch_trl_after_init(trainer: TrlTrainer) -> DeferredMetrics | None:
    """Defer the metrics of a known trainer that has other workers. TRL's constructor may not have ended."""
    _warn_of_remote_vllm_server(trainer)
    row = table.find_known_trainer(trainer)
    if trainer.plugin.settings.has_one_worker(trainer.plugin.processes):
        return None
    if row is None:
        _GatherWarning(trainer, partial(causes.explain_unknown_class, trainer)).install()
        return None
    metrics = DeferredMetrics(trainer, row)
    _GatherWarning(trainer, metrics.explain_gathers).install()
    install_wrappers(trainer, metrics.defer_in_evaluation, metrics.defer_in_epoch, metrics.flush_and_finalize)
    if row is table.GRPO:
        install_wrappers(trainer, partial(_score_with_one_gather_of_texts, trainer, metrics))
    return metrics


class _GatherWarning:
    """Warns with the cause that ``explain`` returns, once a pass is seen to gather while there is one."""

    def __init__(self, trainer: TrlTrainer, explain: Callable[[], str]) -> None:
        self._trainer = trainer
        self._explain = explain
        self._has_warned = False

    def install(self) -> None:
        install_wrappers(self._trainer, self._compute_loss)

    @wraps_method(TrainerLayer.TRL_METRICS, "compute_loss")
    def _compute_loss(self, original: Method, *args: object, **kwargs: object) -> object:
        if self._has_warned or not (cause := self._explain()):
            return original(*args, **kwargs)
        gather = partial(self._warn_and_gather, cause, self._trainer.accelerator.gather)
        with temporarily_set_attributes(self._trainer.accelerator, gather=gather):
            return original(*args, **kwargs)

    def _warn_and_gather(self, cause: str, gather: Method, tensor: object) -> object:
        self._has_warned = True
        plugin = self._trainer.plugin
        causes.warn_of_cost(plugin, "TRL gathers each of its metrics in every micro-batch", cause)
        return gather(tensor)


@wraps_method(TrainerLayer.TRL_METHODS, _SCORE)
def _score_with_one_gather_of_texts(
    trainer: TrlTrainer, metrics: DeferredMetrics, original: Method, *args: Any, **kwargs: Any
) -> Any:
    """Generate and score GRPO's completions, and answer the four gathers for its tables from one message."""
    score = getattr(type(trainer), _SCORE)
    module = sys.modules[metrics.row.module]
    if not (metrics.is_unchanged(_SCORE) and metrics.is_tested):
        return original(*args, **kwargs)

    def calculate_rewards(inputs: object, prompts: object, completions: object, ids: object) -> object:
        rewards = trainer._calculate_rewards(inputs, prompts, completions, ids)
        gather = module.gather_object
        texts = map(module.redact_secrets, (prompts, completions))
        gathered = gather([(*texts, list(trainer._pending_extra_logs), list(trainer._pending_metrics))])
        *first, columns, names = (
            [x for worker_values in part for x in worker_values] for part in zip(*gathered, strict=True)
        )
        answers = iter([*first, columns, *[None] * len(set(columns)), names])

        def answer(value: object) -> object:  # a reward function's own columns, and images, are still sent
            return gather(value) if (known := next(answers, None)) is None else known

        stack.enter_context(temporarily_set_attributes(module, gather_object=answer))
        return rewards

    with ExitStack() as stack:
        return score(Overlay(trainer, _calculate_rewards=calculate_rewards), *args, **kwargs)


@wraps_method(TrainerLayer.TRL_METHODS, _PRECOMPUTE)
def _precompute_on_each_disk(
    trainer: TrlTrainer, original: Method, dataset: Any, *args: object, **kwargs: object
) -> object:
    """Compute the reference model's log-probabilities, which TRL would cache on rank 0's disk alone."""
    from datasets.fingerprint import generate_random_fingerprint, get_temporary_cache_files_directory

    gather = trainer.plugin.handler.gather
    rank = trainer.accelerator.process_index
    precompute = getattr(type(trainer), _PRECOMPUTE)
    if not all(gather(table.is_trl_version_tested())):  # it may ask for the file on only one rank
        return original(dataset, *args, **kwargs)
    accelerator = Overlay(trainer.accelerator, is_main_process=rank == 0)

    def choose_file(fingerprint: str) -> str:
        path = Path(type(dataset)._get_cache_file_path(dataset, fingerprint))
        if not all(gather(path.exists())):
            if path.exists():  # this worker would skip the passes, and the others wait for its rows
                path = Path(get_temporary_cache_files_directory(), f"{generate_random_fingerprint()}.arrow")
            accelerator.is_main_process = rank in elect_one_writer_per_disk(
                path.parent, rank, gather, path.name
            )
        return str(path)

    with temporarily_set_attributes(dataset, _get_cache_file_path=choose_file):
        return precompute(Overlay(trainer, accelerator=accelerator), dataset, *args, **kwargs)


def _warn_of_remote_vllm_server(trainer: TrlTrainer) -> None:
    args = trainer.args
    if (
        args.process_index
        or not getattr(args, "use_vllm", False)
        or getattr(args, "vllm_mode", "") != "server"
    ):
        return
    url = getattr(args, "vllm_server_base_url", None) or ""
    host = urlsplit(url).hostname or str(getattr(args, "vllm_server_host", "localhost"))
    if _is_this_machine(host):
        return
    # TRL merges the adapters into the weights, and dequantizes those of 4 bits.
    weights = [
        getattr(p, "quant_state", p) for name, p in trainer.model.named_parameters() if "lora_" not in name
    ]
    size = sum(math.prod(weight.shape) * weight.dtype.itemsize for weight in weights if weight is not None)
    warn_once(
        f"The vLLM server at {host} is on another machine. TRL sends it the whole model, "
        f"{format_with_unit(size, 'B')}, in every step that generates, also under LoRA. If that link is "
        "slow, give vllm_mode='colocate', or start the server on this machine."
    )


def _is_this_machine(host: str) -> bool:
    with suppress(OSError):  # TRL reports a server that it cannot reach
        local_address = network.get_local_address_for_host(host)
        return network.is_loopback(local_address) or local_address in {
            found[4][0] for found in socket.getaddrinfo(host, None)
        }
    return False

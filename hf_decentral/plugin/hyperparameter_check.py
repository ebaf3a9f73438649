"""Name the machines that train with other hyperparameters than the first."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch.distributed as dist
from torch.amp.grad_scaler import GradScaler

from hf_decentral.checkpoint.disks import Gather
from hf_decentral.errors import MismatchError
from hf_decentral.transport.places import Place
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.workers.configs import Description, list_differences
from hf_decentral.workers.machines import name_machines

logger = logging.getLogger(__name__)
Describe = Callable[[], Description]
_MOST_NAMED = 12  # differences of one machine in one warning


class HyperparameterCheck:
    """Compares the descriptions of each machine's first process, and all workers' loss scaling.

    Attributes:
        describe_arguments: describes a Trainer's arguments, which are added to every description.
        differences: a phrase for each difference so far; outside ``--elastic`` only on rank 0.
    """

    def __init__(self, warn: Callable[[str], None] = logger.warning) -> None:
        self.describe_arguments: Describe = dict
        self.differences: list[str] = []
        self._warn = warn
        self._firsts: dict[int, str] = {}
        self._named: set[str] = set()
        self._published_key, self._is_polling = "", False
        self._is_scaling_checked = False

    def set_machines(self, machines: Sequence[Place]) -> None:
        """Note each rank's machine."""
        names = name_machines(machines)
        self._firsts = {names.index(name): name for name in names} if len(set(names)) > 1 else {}

    def encode(self, describe: Describe) -> str:
        """Return this machine's description, for :meth:`compare`."""
        try:
            return json.dumps(self.describe_arguments() | describe())
        except Exception as error:  # these may be any objects, and a check must not end their training
            logger.warning(
                "The machines cannot compare their settings (%s: %s).", type(error).__name__, error
            )
            return "{}"

    def compare(self, first: str, other: str, first_name: str, other_name: str) -> None:
        """Record the new differences between two results of :meth:`encode`, and warn of them."""
        found = [
            f"{label} is {theirs} on {other_name}, but {ours} on {first_name}"
            for label, ours, theirs in list_differences(json.loads(first), json.loads(other))
        ]
        new = [text for text in found if text not in self._named]
        self._named.update(new)
        if len(new) > _MOST_NAMED:
            new[_MOST_NAMED:] = [f"{other_name} differs in {len(new) - _MOST_NAMED} more"]
        self.differences += new
        if new and "arguments" not in read_launch_info().allowed:
            self._warn(
                "The machines train with different settings, which can give a wrong model: "
                f"{'; '.join(new)}. A variable before the command reaches only its own machine, so pass such "
                "values as the script's arguments. If it is intended, `hf-decentral launch --allow-different "
                "arguments` silences this warning."
            )

    def add_to(self, gather: Gather, describe: Describe) -> Gather:
        """Return a gather whose first call also compares the machines, which so costs no round trip."""
        is_due = bool(self._firsts)

        def gather_and_compare(value: Any) -> list[Any]:
            nonlocal is_due
            if not is_due:
                return gather(value)
            is_due, own = False, self.encode(describe) if dist.get_rank() in self._firsts else ""
            values, descriptions = zip(*gather((value, own)), strict=True)
            if dist.get_rank() == 0:
                self._compare_machines(dict(enumerate(descriptions)))
            return list(values)

        return gather_and_compare

    def check_loss_scaling(self, scaler: GradScaler | None, gather: Gather) -> None:
        """Refuse to average scaled gradients with unscaled ones. Collective the first time."""
        if self._is_scaling_checked:
            return
        scales = gather(scaler is not None and scaler.is_enabled())
        if any(scales) and not all(scales):
            scaled, unscaled = (self._name_worker(scales.index(value)) for value in (True, False))
            raise MismatchError(
                f"{scaled} scales its loss for fp16, and {unscaled} does not",
                "expected one precision on all workers, since a scaled gradient would dominate their mean",
                "train in fp16 on all of them if one GPU lacks bf16: give fp16=True and bf16=False, or "
                "mixed_precision='fp16', instead of choosing by is_bf16_supported()",
            )
        self._is_scaling_checked = True

    def _name_worker(self, rank: int) -> str:
        return f"worker {rank} on {self._firsts[rank]}" if rank in self._firsts else f"worker {rank}"

    def publish(self, key: str, describe: Describe) -> None:
        """Leave this machine's description in the store, once for each key. It waits for no worker.

        This is for what a loop prepares after its model, in calls that a worker may make alone.
        """
        if key != self._published_key and dist.is_initialized() and dist.get_rank() in self._firsts:
            self._published_key, self._is_polling = key, dist.get_rank() == 0
            dist.distributed_c10d._get_default_store().set(f"{key}/{dist.get_rank()}", self.encode(describe))

    def poll(self) -> None:
        """Compare the machines on rank 0, if all have published under its last key."""
        if not self._is_polling or not dist.is_initialized():
            return
        store = dist.distributed_c10d._get_default_store()
        keys = {rank: f"{self._published_key}/{rank}" for rank in self._firsts}
        if store.check(list(keys.values())):
            self._is_polling = False
            self._compare_machines({rank: store.get(key).decode() for rank, key in keys.items()})

    def _compare_machines(self, by_rank: Mapping[int, str]) -> None:
        for rank, name in self._firsts.items():
            if rank:
                self.compare(by_rank[0], by_rank[rank], self._firsts[0], name)

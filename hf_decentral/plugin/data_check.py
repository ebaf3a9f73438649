"""Name the machines whose data differ from the first machine's."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from hf_decentral.checkpoint.disks import Gather
from hf_decentral.transport.places import Place
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.workers.machines import name_machines

if TYPE_CHECKING:  # only a run on several machines loads it
    from hf_decentral.balance.fingerprint import Fingerprints

logger = logging.getLogger(__name__)


class DataCheck:
    """Compares the data of each machine's first process. On one machine it does nothing.

    Attributes:
        machines: each rank's machine, once the run has started.
        differences: a phrase for each difference that the last comparison found; polling tells only rank 0.
        follows_loaders: whether prepared loaders are compared; a Trainer names its data sets instead.
    """

    def __init__(self) -> None:
        self.machines: Sequence[Place] = ()
        self.differences: list[str] = []
        self.follows_loaders = True
        self._compared: list[int] = []
        self._fingerprints: Fingerprints = {}
        self._published_key, self._is_polling = "", False

    def _list_first_ranks(self) -> list[int]:
        return sorted(map(self.machines.index, set(self.machines)))

    def compare_loaders(self, loaders: Sequence[Any], gather: Gather) -> None:
        """Compare the data of prepared loaders, unless they are those of the last call. Collective."""
        if not self.follows_loaders or len(set(self.machines)) < 2:
            return
        datasets, collators = _unpack_loaders(loaders)
        before, self._compared = self._compared, list(map(id, datasets.values()))
        if any(gather(before != self._compared)):
            self.compare(datasets, collators, gather)

    def poll_loaders(self, loaders: Sequence[Any], key: str) -> None:
        """Compare loaders that were prepared after the model, once all machines have called with this key.

        It uses the store, since a worker may run a pass alone, or none at all under torch's ``Join``.
        """
        if not self.follows_loaders or (key == self._published_key and not self._is_polling):
            return
        is_new, self._published_key, firsts = key != self._published_key, key, self._list_first_ranks()
        if len(firsts) < 2 or not dist.is_initialized() or (rank := dist.get_rank()) not in firsts:
            return
        store, (datasets, collators) = dist.distributed_c10d._get_default_store(), _unpack_loaders(loaders)
        if is_new:
            from hf_decentral.balance.fingerprint import compute_fingerprints

            is_known = self._compared == list(map(id, datasets.values()))
            own = self._fingerprints if is_known else compute_fingerprints(datasets, collators)
            store.set(f"{key}/{rank}", json.dumps(own))
            self._is_polling = rank == 0
        if self._is_polling and store.check([f"{key}/{k}" for k in firsts]):
            self._is_polling = False
            self._record_differences({k: json.loads(store.get(f"{key}/{k}")) for k in firsts}, firsts)

    def compare(self, datasets: Mapping[str, object], tokenizers: Iterable[object], gather: Gather) -> None:
        """Compare data sets by name, and warn of new differences. Collective.

        Args:
            tokenizers: objects that may be or have the tokenizer, such as collators.
        """
        if len(firsts := self._list_first_ranks()) < 2:
            return
        from hf_decentral.balance.fingerprint import compute_fingerprints

        self._fingerprints = compute_fingerprints(datasets, tokenizers) if dist.get_rank() in firsts else {}
        self._record_differences(dict(enumerate(gather(self._fingerprints))), firsts)

    def _record_differences(self, every: Mapping[int, Fingerprints], firsts: Sequence[int]) -> None:
        from hf_decentral.balance.fingerprint import describe_differences

        names, known = name_machines(self.machines), self.differences
        self.differences = [
            text for k in firsts[1:] for text in describe_differences(every[0], every[k], names[0], names[k])
        ]
        new = [text for text in self.differences if text not in known]
        if new and dist.get_rank() == 0 and "data" not in read_launch_info().allowed:
            logger.warning(
                "The machines have different data: %s. Each reads its share from its own copy, and shares "
                "stay equal. Copy the same files to all machines, and seed every shuffle and split. If it is "
                "intended, `hf-decentral launch --allow-different data` silences this warning.",
                "; ".join(new),
            )


def _unpack_loaders(loaders: Sequence[Any]) -> tuple[dict[str, object], list[object]]:
    datasets = {f"the data of loader {k}": getattr(own, "dataset", None) for k, own in enumerate(loaders, 1)}
    return datasets, [getattr(loader, "collate_fn", None) for loader in loaders]

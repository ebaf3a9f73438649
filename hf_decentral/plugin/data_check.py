"""Name the machines whose data differ from the first machine's."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch.distributed as dist

from hf_decentral.checkpoint.disks import Gather
from hf_decentral.launched import read_launch_info
from hf_decentral.transport.processes import Place
from hf_decentral.workers.machines import name_machines

logger = logging.getLogger(__name__)
Fingerprints = dict[str, tuple[int | None, dict[str, int]]]
_TOKENIZER = "the tokenizer"


class DataCheck:
    """Compares the data of each machine's first process. On one machine it does nothing.

    Attributes:
        machines: each rank's machine, once the run has started.
        differences: a phrase for each difference that the last comparison found; the same on all ranks.
        follows_loaders: whether prepared loaders are compared; a Trainer names its data sets instead.
    """

    def __init__(self) -> None:
        self.machines: Sequence[Place] = ()
        self.differences: list[str] = []
        self.follows_loaders = True
        self._compared: list[int] = []

    def compare_loaders(self, loaders: Sequence[Any], gather: Gather) -> None:
        """Compare the data of prepared loaders, unless they are those of the last call. Collective."""
        if not self.follows_loaders or len(set(self.machines)) < 2:
            return
        datasets = {
            f"the data of loader {k}": getattr(own, "dataset", None) for k, own in enumerate(loaders, 1)
        }
        before, self._compared = self._compared, list(map(id, datasets.values()))
        if any(gather(before != self._compared)):
            self.compare(datasets, [getattr(loader, "collate_fn", None) for loader in loaders], gather)

    def compare(self, datasets: Mapping[str, object], tokenizers: Iterable[object], gather: Gather) -> None:
        """Compare data sets by name, and warn of new differences. Collective.

        Args:
            tokenizers: objects that may be or have the tokenizer, such as collators.
        """
        firsts = sorted(map(self.machines.index, set(self.machines)))
        if len(firsts) < 2:
            return
        every = gather(compute_fingerprints(datasets, tokenizers) if dist.get_rank() in firsts else {})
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


def compute_fingerprints(datasets: Mapping[str, object], tokenizers: Iterable[object]) -> Fingerprints:
    """Return the fingerprints of data sets by name, and that of the first tokenizer."""
    from hf_decentral.balance import fingerprint  # only a run on several machines loads it

    found: Fingerprints = {}
    for name, dataset in {**datasets, _TOKENIZER: None}.items():
        try:
            if name != _TOKENIZER:
                found[name] = fingerprint.compute_data_fingerprint(dataset)[:]
            elif checksum := fingerprint.compute_tokenizer_checksum(*tokenizers, *datasets.values()):
                found[name] = None, {"": checksum}
        except Exception as error:  # a data set may be any object, and a check must not end its training
            logger.warning("The machines cannot compare %s (%s: %s).", name, type(error).__name__, error)
    return found


def describe_differences(first: Fingerprints, other: Fingerprints, here: str, there: str) -> Iterator[str]:
    """Yield a phrase for each difference between the data of the machines ``here`` and ``there``."""
    for name in filter(other.__contains__, first):
        if len(first) != len(other) and (other[name] in first.values() or first[name] in other.values()):
            continue  # a loader that only one of them has prepared shifts the numbers
        (rows, checksums), (other_rows, others) = first[name], other[name]
        parts = [part for part, checksum in checksums.items() if others.get(part, checksum) != checksum]
        if rows != other_rows and None not in (rows, other_rows):
            yield f"{name} has {other_rows} rows on {there}, but {rows} on {here}"
        elif parts and name == _TOKENIZER:
            yield f"{name} has another vocabulary or chat template on {there} than on {here}"
        elif parts:
            detail = f"{rows} rows each" + f"; see {', '.join(parts[:3])}" * any(parts)
            yield f"{name} has other rows or another order on {there} than on {here} ({detail})"

"""Name the machines whose code, data or arguments differ from the first machine's.

Each machine's first process writes a description: a JSON text for each topic of ``--allow-different``. These
meet in one gather where all workers make the same call, and otherwise in the store.
"""

from __future__ import annotations

import json
import logging
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import torch.distributed as dist
import xxhash

from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.sync.handlers.state import RunState
from hf_decentral.sync.replicas.configs import Description, list_differences
from hf_decentral.utils.launched import is_under_our_launcher, read_launch_info

logger = logging.getLogger(__name__)
Describe = Callable[[], Description]
Topics = dict[str, str]
_COMPARED_BY_VERSION = ("hf_decentral", "torch")
_INSTALLED = {"site-packages", "dist-packages"}
_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep
_MOST_MODULES = 5  # of one machine in one warning
_MOST_ARGUMENTS = 12  # of one machine in one warning
_MOST_PASSES_APART = 100  # between two comparisons of the code
_WARNINGS = {
    "script": "The machines run different code, which can give a wrong model: {}. Copy the same files to all "
    "machines.",
    "data": "The machines have different data: {}. Each reads its share from its own copy. Copy the same "
    "files to all machines, and seed every shuffle and split.",
    "arguments": "The machines train with different settings, which can give a wrong model: {}. A variable "
    "before the command reaches only its own machine, so pass such values as the script's arguments.",
}


class MachineComparison:
    """Compares the machines, warns of each difference once, and records it in the run's state.

    On one machine it does nothing.

    Attributes:
        describe_arguments: describes a Trainer's arguments, which are added to every description.
    """

    def __init__(self, state: RunState, warn: Callable[[str], None] = logger.warning) -> None:
        self.describe_arguments: Describe = dict
        self._state = state
        self._warn = warn
        self._checksums: dict[str, str] = {}
        self._data = "{}"
        self._dataset_ids: list[int] = []
        self._named: set[object] = set()
        self._pending: set[str] = set()  # the keys under which rank 0 expects descriptions
        self._prepared_key = ""
        self._passes = 0

    @property
    def _describes_machine(self) -> bool:
        return self._state.machines.rank in self._state.machines.first_ranks and dist.is_initialized()

    def compare_data(
        self, datasets: Mapping[str, object], tokenizers: Iterable[object], gather: Gather, describe: Describe
    ) -> None:
        """Compare with these data sets by name. Collective.

        Args:
            tokenizers: objects that may be or have the tokenizer, such as collators.
        """
        if self._describes_machine:
            self._fingerprint_data(datasets, tokenizers)
        self.compare(gather, describe)

    def compare_loaders(self, loaders: Sequence[Any], gather: Gather, describe: Describe = dict) -> None:
        """Compare with the data of a loop's loaders; a Trainer names its data sets instead. Collective."""
        if self._state.has_trainer:
            return
        if self._describes_machine:
            self._fingerprint_loaders(loaders)
        self.compare(gather, describe)

    def compare(self, gather: Gather, describe: Describe) -> None:
        """Compare the code, the latest data, and the arguments that ``describe`` returns. Collective."""
        if firsts := self._state.machines.first_ranks:
            every = gather(self._describe_machine(describe) if self._describes_machine else {})
            self._state.differences.pop("data", None)  # a second train() may have other data
            self._state.has_other_data = self._record_differences(
                {name: every[rank] for rank, name in firsts.items()}
            )

    def publish_prepared(self, key: str, loaders: Sequence[Any], describe: Describe) -> None:
        """Publish once for each key what a loop has prepared after its model, for :meth:`poll` to compare."""
        if key != self._prepared_key and self._describes_machine:
            self._pending.discard(self._prepared_key)
            self._prepared_key = key
            self._fingerprint_loaders(loaders)
            self._publish_topics(key, self._describe_machine(describe))

    def poll(self) -> None:
        """Publish the code now and then, since training imports more, and compare what all have published.

        It waits for no worker, since one may run a pass alone, or none at all under torch's ``Join``.
        """
        self._passes += 1
        if self._passes.bit_count() == 1 or self._passes % _MOST_PASSES_APART == 0:
            self.compare_code()
        else:
            self._compare_published()

    def compare_code(self) -> None:
        """Publish the code that is imported by now, and compare what all have published. It does not wait."""
        if self._describes_machine:
            self._publish_topics("code", {"script": self._encode_code()})
            self._compare_published()

    def _compare_published(self) -> None:
        for key in list(self._pending):
            keys = {name: f"{key}/{rank}" for rank, name in self._state.machines.first_ranks.items()}
            with suppress(dist.DistError):
                if dist.is_initialized() and (store := self._state.machines.open_store()).check(
                    list(keys.values())
                ):
                    self._pending.remove(key)
                    self._record_differences(
                        {name: json.loads(store.get(where)) for name, where in keys.items()}
                    )

    def _publish_topics(self, key: str, topics: Topics) -> None:
        machines = self._state.machines
        with suppress(dist.DistError):  # the store ended with its machine, which backward will name
            machines.open_store().set(f"{key}/{machines.rank}", json.dumps(topics))
        if machines.rank == 0:
            self._pending.add(key)

    def _describe_machine(self, describe: Describe) -> Topics:
        return {
            "script": self._encode_code(),
            "data": self._data,
            "arguments": self.encode_arguments(describe),
        }

    def _encode_code(self) -> str:
        """Return the checksums of the local modules, and the differing files that the launcher has found."""
        for name, path in _list_local_modules():
            if name not in self._checksums:  # a later edit does not change what runs
                with suppress(OSError):
                    source = Path(path).read_bytes().replace(b"\r\n", b"\n")
                    self._checksums[name] = xxhash.xxh32_hexdigest(source)
        return json.dumps([self._checksums, read_launch_info().other_files])

    def encode_arguments(self, describe: Describe) -> str:
        """Return a Trainer's arguments and what ``describe`` adds, as they are sent."""
        try:
            return json.dumps(self.describe_arguments() | describe())
        except Exception as error:  # these may be any objects, and a check must not end their training
            logger.warning(
                "The machines cannot compare their settings (%s: %s).", type(error).__name__, error
            )
            return "{}"

    def _fingerprint_data(self, datasets: Mapping[str, object], tokenizers: Iterable[object]) -> None:
        from hf_decentral.job.balance.fingerprint import compute_fingerprints  # only several machines load it

        self._data = json.dumps(compute_fingerprints(datasets, tokenizers))

    def _fingerprint_loaders(self, loaders: Sequence[Any]) -> None:
        datasets = [getattr(loader, "dataset", None) for loader in loaders]
        if (ids := list(map(id, datasets))) != self._dataset_ids:
            self._dataset_ids = ids
            named = {f"the data of loader {k}": dataset for k, dataset in enumerate(datasets, 1)}
            self._fingerprint_data(named, [getattr(loader, "collate_fn", None) for loader in loaders])

    def _record_differences(self, by_machine: Mapping[str, Topics]) -> bool:
        """Record how the machines differ from the first, warn of news, and return whether any data differ."""
        compare = {"script": self._compare_code, "data": _compare_data, "arguments": self._compare_arguments}
        (first_name, first), *others = by_machine.items()
        found: dict[str, list[str]] = {topic: [] for topic in _WARNINGS}
        for name, other in others:
            for topic in first.keys() & other.keys():
                found[topic] += compare[topic](
                    json.loads(first[topic]), json.loads(other[topic]), first_name, name
                )
        for topic, texts in found.items():
            self._add_differences(topic, texts)
            new = "; ".join(self._select_new(topic, texts))
            if new and self._state.machines.is_reporter and topic not in read_launch_info().allowed:
                self._warn(_WARNINGS[topic].format(new) + _name_launcher_flags(topic))
        return bool(found["data"])

    def _add_differences(self, topic: str, texts: Iterable[str]) -> None:
        known = self._state.differences.setdefault(topic, [])
        known += [text for text in texts if text and text not in known]

    def _select_new(self, scope: str, items: Iterable[str]) -> list[str]:
        new = [item for item in items if (scope, item) not in self._named]
        self._named.update((scope, item) for item in new)
        return new

    def _compare_code(self, first: Any, other: Any, first_name: str, name: str) -> list[str]:
        """Compare the modules that both machines have imported, since rank 0 often imports more."""
        (ours, our_files) = first
        (theirs, their_files) = other
        self._add_differences("script", dict.fromkeys((our_files, their_files)))  # the launcher has warned
        new = self._select_new(
            f"on {name}", sorted(key for key in ours if theirs.get(key, ours[key]) != ours[key])
        )
        more = f" and {len(new) - _MOST_MODULES} more" * (len(new) > _MOST_MODULES)
        return [f"{name} differs from {first_name} in {', '.join(new[:_MOST_MODULES])}{more}"] if new else []

    def _compare_arguments(self, first: Any, other: Any, first_name: str, name: str) -> list[str]:
        found = (
            f"{label} is {theirs} on {name}, but {ours} on {first_name}"
            for label, ours, theirs in list_differences(first, other)
        )
        new = self._select_new(f"on {name}", found)
        if len(new) > _MOST_ARGUMENTS:
            new[_MOST_ARGUMENTS:] = [f"{name} differs in {len(new) - _MOST_ARGUMENTS} more"]
        return new


def _name_launcher_flags(topic: str) -> str:
    """Return what our launcher can do about a difference; nothing under another launcher."""
    if not is_under_our_launcher():
        return ""
    cure = " `hf-decentral launch --setup --ssh HOST` copies the working folder." * (topic == "script")
    return f"{cure} If it is intended, `hf-decentral launch --allow-different {topic}` silences this warning."


def _compare_data(first: Any, other: Any, first_name: str, name: str) -> list[str]:
    from hf_decentral.job.balance.fingerprint import describe_differences

    return list(describe_differences(first, other, first_name, name))


def _list_local_modules() -> Iterator[tuple[str, str]]:
    """Yield the name and source file of each imported module that is neither Python's nor installed."""
    for name, module in sys.modules.copy().items():
        try:
            path = object.__getattribute__(module, "__dict__").get("__file__")  # wakes no lazy module
        except AttributeError:  # any object can stand for a module
            continue
        is_local = isinstance(path, str) and _is_local_source(path)
        if is_local and name.partition(".")[0] not in (*_COMPARED_BY_VERSION, "__mp_main__"):
            yield "the script" if name == "__main__" else f"the module {name}", path


@cache  # each comparison asks about thousands of modules
def _is_local_source(path: str) -> bool:
    is_installed = path.startswith(_STANDARD_LIBRARY) or not _INSTALLED.isdisjoint(path.split(os.sep))
    return path.endswith(".py") and not is_installed

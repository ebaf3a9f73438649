"""Warn of machines whose code, data or arguments differ from the first machine's.

Each machine's first process writes a description, with a JSON text for each topic: "script", "data" and
"arguments". Where all workers make the same call, the descriptions are gathered. Elsewhere they are sent
through the launcher's store.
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
_PACKAGES_COMPARED_BY_VERSION = ("hf_decentral", "torch")
_INSTALL_FOLDERS = {"site-packages", "dist-packages"}
_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep
# A warning lists at most so many differences for each machine.
_MAX_LISTED_MODULES = 5
_MAX_LISTED_ARGUMENTS = 12
# The code is compared after 1, 2, 4, ... backward passes, and at each multiple of this number.
_CODE_CHECK_INTERVAL = 100
_WARNING_BY_TOPIC = {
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
        self._module_checksums: dict[str, str] = {}
        self._data = "{}"
        self._dataset_ids: list[int] = []
        self._reported: set[object] = set()
        self._pending_keys: set[str] = set()  # rank 0 expects descriptions under these keys of the store
        self._prepared_key = ""
        self._backward_passes = 0

    @property
    def _is_first_rank_of_machine(self) -> bool:
        return self._state.machines.rank in self._state.machines.names_by_first_rank and dist.is_initialized()

    def compare_data(
        self, datasets: Mapping[str, object], tokenizers: Iterable[object], gather: Gather, describe: Describe
    ) -> None:
        """Compare the machines, including these named data sets. Collective.

        Args:
            tokenizers: objects that may be or have the tokenizer, such as collators.
        """
        if self._is_first_rank_of_machine:
            self._fingerprint_data(datasets, tokenizers)
        self.compare(gather, describe)

    def compare_loaders(self, loaders: Sequence[Any], gather: Gather, describe: Describe = dict) -> None:
        """Compare the machines, including a loop's loaders; a Trainer uses ``compare_data``. Collective."""
        if self._state.has_trainer:
            return
        if self._is_first_rank_of_machine:
            self._fingerprint_loaders(loaders)
        self.compare(gather, describe)

    def compare(self, gather: Gather, describe: Describe) -> None:
        """Compare the code, the latest data, and the arguments that ``describe`` returns. Collective."""
        names_by_first_rank = self._state.machines.names_by_first_rank
        if names_by_first_rank:
            descriptions = gather(self._describe_machine(describe) if self._is_first_rank_of_machine else {})
            self._state.differences.pop("data", None)  # a second train() may have other data
            self._state.machines_have_different_data = self._record_differences(
                {name: descriptions[rank] for rank, name in names_by_first_rank.items()}
            )

    def publish_prepared(self, key: str, loaders: Sequence[Any], describe: Describe) -> None:
        """Publish once for each key what a loop has prepared after its model, for :meth:`poll` to compare."""
        if key != self._prepared_key and self._is_first_rank_of_machine:
            self._pending_keys.discard(self._prepared_key)
            self._prepared_key = key
            self._fingerprint_loaders(loaders)
            self._publish_topics(key, self._describe_machine(describe))

    def poll(self) -> None:
        """Publish the code now and then, since training imports more, and compare what all have published.

        It waits for no worker, since one may run a pass alone, or none at all under torch's ``Join``.
        """
        self._backward_passes += 1
        if self._backward_passes.bit_count() == 1 or self._backward_passes % _CODE_CHECK_INTERVAL == 0:
            self.compare_code()
        else:
            self._compare_published_descriptions()

    def compare_code(self) -> None:
        """Publish the code that is imported by now, and compare what all have published. It does not wait."""
        if self._is_first_rank_of_machine:
            self._publish_topics("code", {"script": self._encode_code()})
            self._compare_published_descriptions()

    def _compare_published_descriptions(self) -> None:
        for key in list(self._pending_keys):
            keys = {name: f"{key}/{rank}" for rank, name in self._state.machines.names_by_first_rank.items()}
            with suppress(dist.DistError):
                if not dist.is_initialized():
                    return
                store = self._state.machines.open_store()
                if store.check(list(keys.values())):
                    self._pending_keys.remove(key)
                    by_machine = {name: json.loads(store.get(store_key)) for name, store_key in keys.items()}
                    self._record_differences(by_machine)

    def _publish_topics(self, key: str, topics: Topics) -> None:
        machines = self._state.machines
        with suppress(dist.DistError):  # if the store's machine has failed, backward will report that
            machines.open_store().set(f"{key}/{machines.rank}", json.dumps(topics))
        if machines.rank == 0:
            self._pending_keys.add(key)

    def _describe_machine(self, describe: Describe) -> Topics:
        return {
            "script": self._encode_code(),
            "data": self._data,
            "arguments": self.encode_arguments(describe),
        }

    def _encode_code(self) -> str:
        """Return the checksums of the local modules, and the differing files that the launcher has found."""
        for name, path in _list_local_modules():
            if name not in self._module_checksums:  # editing a file after its import does not change the run
                with suppress(OSError):
                    source = Path(path).read_bytes().replace(b"\r\n", b"\n")
                    self._module_checksums[name] = xxhash.xxh32_hexdigest(source)
        return json.dumps([self._module_checksums, read_launch_info().other_files])

    def encode_arguments(self, describe: Describe) -> str:
        """Return a Trainer's arguments and what ``describe`` adds, as they are sent."""
        try:
            return json.dumps(self.describe_arguments() | describe())
        except Exception as error:  # arguments can be any objects, and a failed check must not end training
            logger.warning(
                "The machines cannot compare their settings (%s: %s).", type(error).__name__, error
            )
            return "{}"

    def _fingerprint_data(self, datasets: Mapping[str, object], tokenizers: Iterable[object]) -> None:
        from hf_decentral.job.balance.fingerprint import compute_fingerprints  # one machine never loads it

        self._data = json.dumps(compute_fingerprints(datasets, tokenizers))

    def _fingerprint_loaders(self, loaders: Sequence[Any]) -> None:
        datasets = [getattr(loader, "dataset", None) for loader in loaders]
        dataset_ids = [id(dataset) for dataset in datasets]
        if dataset_ids != self._dataset_ids:
            self._dataset_ids = dataset_ids
            named = {f"the data of loader {k}": dataset for k, dataset in enumerate(datasets, 1)}
            self._fingerprint_data(named, [getattr(loader, "collate_fn", None) for loader in loaders])

    def _record_differences(self, by_machine: Mapping[str, Topics]) -> bool:
        """Record and warn of new differences from the first machine; return whether the data differ."""
        compare = {"script": self._compare_code, "data": _compare_data, "arguments": self._compare_arguments}
        (first_name, first), *others = by_machine.items()
        found: dict[str, list[str]] = {topic: [] for topic in _WARNING_BY_TOPIC}
        for name, other in others:
            for topic in first.keys() & other.keys():
                found[topic] += compare[topic](
                    json.loads(first[topic]), json.loads(other[topic]), first_name, name
                )

        for topic, texts in found.items():
            self._add_differences(topic, texts)
            new = "; ".join(self._select_unreported(topic, texts))
            if new and self._state.machines.is_reporter and topic not in read_launch_info().allowed:
                self._warn(_WARNING_BY_TOPIC[topic].format(new) + _describe_launcher_flags(topic))
        return bool(found["data"])

    def _add_differences(self, topic: str, texts: Iterable[str]) -> None:
        known = self._state.differences.setdefault(topic, [])
        known += [text for text in texts if text and text not in known]

    def _select_unreported(self, scope: str, items: Iterable[str]) -> list[str]:
        new = [item for item in items if (scope, item) not in self._reported]
        self._reported.update((scope, item) for item in new)
        return new

    def _compare_code(self, first: Any, other: Any, first_name: str, name: str) -> list[str]:
        """Compare the modules that both machines have imported, since rank 0 often imports more."""
        first_checksums, first_files = first
        other_checksums, other_files = other
        # The launcher has already warned of these files, so they are only recorded.
        self._add_differences("script", dict.fromkeys((first_files, other_files)))

        common = first_checksums.keys() & other_checksums.keys()
        differing = sorted(module for module in common if first_checksums[module] != other_checksums[module])
        new = self._select_unreported(f"on {name}", differing)
        if not new:
            return []
        text = f"{name} differs from {first_name} in {', '.join(new[:_MAX_LISTED_MODULES])}"
        if len(new) > _MAX_LISTED_MODULES:
            text += f" and {len(new) - _MAX_LISTED_MODULES} more"
        return [text]

    def _compare_arguments(self, first: Any, other: Any, first_name: str, name: str) -> list[str]:
        found = (
            f"{label} is {theirs} on {name}, but {ours} on {first_name}"
            for label, ours, theirs in list_differences(first, other)
        )
        new = self._select_unreported(f"on {name}", found)
        if len(new) > _MAX_LISTED_ARGUMENTS:
            new[_MAX_LISTED_ARGUMENTS:] = [f"{name} differs in {len(new) - _MAX_LISTED_ARGUMENTS} more"]
        return new


def _describe_launcher_flags(topic: str) -> str:
    """Return what our launcher can do about a difference; nothing under another launcher."""
    if not is_under_our_launcher():
        return ""
    cure = " `hf-decentral launch --setup --ssh HOST` copies the working folder." if topic == "script" else ""
    return f"{cure} If it is intended, `hf-decentral launch --allow-different {topic}` silences this warning."


def _compare_data(first: Any, other: Any, first_name: str, name: str) -> list[str]:
    from hf_decentral.job.balance.fingerprint import describe_differences

    return list(describe_differences(first, other, first_name, name))


def _list_local_modules() -> Iterator[tuple[str, str]]:
    """Yield the name and source file of each imported module that is neither Python's nor installed."""
    for name, module in sys.modules.copy().items():
        try:
            # A plain module.__file__ would make a lazy module import itself.
            path = object.__getattribute__(module, "__dict__").get("__file__")
        except AttributeError:  # sys.modules may hold objects that are not modules
            continue
        is_local = isinstance(path, str) and _is_local_source(path)
        if is_local and name.partition(".")[0] not in (*_PACKAGES_COMPARED_BY_VERSION, "__mp_main__"):
            yield "the script" if name == "__main__" else f"the module {name}", path


@cache  # each comparison asks about thousands of modules
def _is_local_source(path: str) -> bool:
    is_installed = path.startswith(_STANDARD_LIBRARY) or not _INSTALL_FOLDERS.isdisjoint(path.split(os.sep))
    return path.endswith(".py") and not is_installed

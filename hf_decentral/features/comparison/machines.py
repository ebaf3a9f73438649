"""Compare the machines' code, data and arguments, and refuse a run whose result a difference would spoil.

Each machine's first process writes a description, with a JSON text for each topic: "script", "data" and
"arguments". Where all workers make the same call, the descriptions are gathered. Elsewhere they are sent
through the launcher's store. If code or data differ, a second exchange shows whether that matters.

Once training has begun, a new difference only gives a warning, since an error would lose the run's work.
"""

from __future__ import annotations

import ast
import json
import logging
import os
import re
import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import torch.distributed as dist
import xxhash
from accelerate.data_loader import BatchSamplerShard
from torch.utils.data import DistributedSampler

from hf_decentral.errors import MismatchError
from hf_decentral.features.comparison.differences import (
    ADVICE_BY_TOPIC,
    MAX_LISTED,
    Effect,
    MachineDifference,
    Topics,
    describe_how_to_allow,
    describe_syntax,
    join_texts,
    judge_by_details,
    list_allowed_by_any,
    list_allowed_differences,
    need_details,
)
from hf_decentral.features.comparison.fingerprint import compute_fingerprints
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.sync.handlers.state import RunState
from hf_decentral.sync.replicas.configs import Description, hide_texts, list_differences
from hf_decentral.utils.launched import read_launch_info

logger = logging.getLogger(__name__)
Describe = Callable[[], Description]
_PACKAGES_COMPARED_BY_VERSION = ("hf_decentral", "torch")
_INSTALL_FOLDERS = {"site-packages", "dist-packages"}
_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep
# The code is compared after 1, 2, 4, ... backward passes, and at each multiple of this number.
_CODE_CHECK_INTERVAL = 100
# The wait before a loop's first backward pass is limited, since a worker may run that pass alone.
_MAX_WAIT_SECONDS = 30.0
_POLL_SECONDS = 0.01
# These settings follow a machine's hardware or installation.
_MAY_SUIT_MACHINE = re.compile(
    r"bf16|fp16|fp32|precision|dtype|vllm|continuous_batching|transformers_paged|cache_implementation"
    r"|^--(deepspeed|do_train|trust_remote_code|pad_to_multiple_of)"
)
# A script that shards its data may derive these from the size of a machine's shard.
_FOLLOWS_DATA = re.compile(
    r"(gradient_accumulation_steps|num_(training|warmup)_steps|T_max|total_(steps|iters))$"
)
_SCHEDULER_FIELD = re.compile(r"(?:the scheduler|scheduler \d+)'s (.*)")
# A schedule's function may also refer to other variables of the script, such as the rank.
_SHAPES_SCHEDULE = re.compile(
    r"steps|step_size|warmup|gamma|T_|milestones|factor|lr|eta_min|cycles|power|iters"
)


class MachineComparison:
    """Compares the machines, if there are several, and records their differences in the run's state.

    A data set is *dealt* if each worker takes a share of the same indices from its own copy of it.

    Attributes:
        describe_arguments: describes a Trainer's arguments, which are added to every description.
        custom_arguments: the names of those that the script has defined, whose meaning is unknown.
    """

    def __init__(self, state: RunState, warn: Callable[[str], None] = logger.warning) -> None:
        self.describe_arguments: Describe = dict
        self.custom_arguments: Collection[str] = ()
        self._state = state
        self._warn = warn
        self._module_checksums: dict[str, str] = {}
        self._data = "{}"
        self._dataset_ids: list[int] = []
        self._seen: set[tuple[str, str]] = set()  # the topic and text of each difference
        self._pending_keys: set[str] = set()  # rank 0 expects descriptions under these keys of the store
        self._prepared_key = ""
        self._early_descriptions: dict[str, Topics] = {}
        self._backward_passes = 0

    @property
    def _is_first_rank_of_machine(self) -> bool:
        return self._state.machines.rank in self._state.machines.names_by_first_rank and dist.is_initialized()

    def compare_data(
        self,
        datasets: Mapping[str, object],
        dealt: Mapping[str, object],
        tokenizers: Iterable[object],
        gather: Gather,
        describe: Describe,
    ) -> None:
        """Compare the machines, including these named data sets. Collective.

        Args:
            dealt: those of the data sets that are dealt.
            tokenizers: objects that may be or have the tokenizer, such as collators.
        """
        if self._is_first_rank_of_machine:
            self._fingerprint_data(datasets, tokenizers)
        self.compare(gather, describe, dealt)

    def compare_loaders(self, loaders: Sequence[Any], gather: Gather, describe: Describe = dict) -> None:
        """Compare the machines, including a loop's loaders; a Trainer uses ``compare_data``. Collective."""
        if self._state.has_trainer:
            return
        if self._is_first_rank_of_machine:
            self._fingerprint_loaders(loaders)
        self.compare(gather, describe, _find_dealt_datasets(loaders))

    def compare(self, gather: Gather, describe: Describe, dealt: Mapping[str, object] | None = None) -> None:
        """Compare the code, the latest data, and the arguments that ``describe`` returns. Collective.

        Raises:
            MismatchError: on all workers, if a difference spoils the result and the user has not allowed it.
        """
        names = self._state.machines.names_by_first_rank
        if not names:
            return

        def exchange(message: Topics) -> dict[str, Topics]:
            gathered = gather(message)
            return {name: gathered[rank] for rank, name in names.items()}

        dealt = dealt or {}
        descriptions = exchange(self._describe_machine(describe, dealt))
        differences = self._find_differences(descriptions)
        allowed = list_allowed_by_any(descriptions)
        if need_details(differences, allowed):
            differences = judge_by_details(differences, exchange(self._collect_details(differences, dealt)))
        self._state.differences.pop("data", None)  # a second train() may have other data
        self._state.machines_have_different_data = any(found.topic == "data" for found in differences)
        self._refuse(differences, allowed)
        self._report(differences, allowed)

    def publish_prepared(self, key: str, loaders: Sequence[Any], describe: Describe) -> None:
        """Publish what a loop has prepared after its model, so that no machine waits for its first pass."""
        if self._is_first_rank_of_machine and not self._backward_passes:
            self._fingerprint_loaders(loaders)
            early_key = f"{key},{len(loaders)}"
            self._early_descriptions[early_key] = self._describe_machine(
                describe, _find_dealt_datasets(loaders)
            )
            self._publish(early_key, self._early_descriptions[early_key])

    def compare_prepared(self, key: str, loaders: Sequence[Any], describe: Describe, is_new: bool) -> None:
        """Compare, once for each key, what a loop has prepared by the time of a backward pass.

        Args:
            is_new: whether the loop has prepared more since the last collective comparison. Its first pass
                then waits for the other machines, and may raise as :meth:`compare` does. In other cases
                :meth:`poll` compares the descriptions once they have arrived.
        """
        if key == self._prepared_key or not (
            self._state.machines.names_by_first_rank and dist.is_initialized()
        ):
            return
        self._pending_keys.discard(self._prepared_key)
        self._prepared_key = key
        dealt = _find_dealt_datasets(loaders)
        if self._is_first_rank_of_machine:
            self._fingerprint_loaders(loaders)
        # Descriptions must be of the same moment, since a loop may set its learning rate before each pass.
        early_key = f"{key},{len(loaders)}"
        self._publish(key, self._early_descriptions.get(early_key) or self._describe_machine(describe, dealt))

        is_before_training = is_new and not self._backward_passes
        descriptions = self._read_published(key, _MAX_WAIT_SECONDS, early_key) if is_before_training else {}
        if not descriptions:
            self._pending_keys.add(key)
            return
        allowed = list_allowed_by_any(descriptions)
        differences = self._find_differences(descriptions)
        differences = [found for found in differences if found.effect is Effect.SPOILS or self._is_new(found)]
        if need_details(differences, allowed):
            self._publish(f"{key}/details", self._collect_details(differences, dealt))
            details = self._read_published(f"{key}/details", _MAX_WAIT_SECONDS)
            differences = judge_by_details(differences, details) if details else differences
        self._refuse(differences, allowed)
        self._report(differences, allowed)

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
            self._publish("code", {"script": self._encode_code()})
            self._pending_keys.add("code")
            self._compare_published_descriptions()

    # ---- the store ----

    def _compare_published_descriptions(self) -> None:
        if self._state.machines.rank != 0 or not dist.is_initialized():
            return
        machines = self._state.machines
        for key in list(self._pending_keys):
            descriptions = {}
            with suppress(dist.DistError):  # One request is enough while a machine is missing.
                if machines.open_store().check([f"{key}/{rank}" for rank in machines.names_by_first_rank]):
                    descriptions = self._read_published(key, 0.0)
            if descriptions:
                self._pending_keys.remove(key)
                self._report(self._find_differences(descriptions), list_allowed_by_any(descriptions))

    def _publish(self, key: str, topics: Topics) -> None:
        machines = self._state.machines
        if self._is_first_rank_of_machine:
            with suppress(dist.DistError):  # if the store's machine has failed, backward will report that
                machines.open_store().set(f"{key}/{machines.rank}", json.dumps(topics))

    def _read_published(self, key: str, seconds: float, other_key: str = "") -> dict[str, Topics]:
        """Return what each machine has published under either key, or nothing if one has not in that time."""
        deadline = time.monotonic() + seconds
        published: dict[str, Topics] = {}
        with suppress(dist.DistError):
            store = self._state.machines.open_store()
            for rank, name in self._state.machines.names_by_first_rank.items():
                candidates = [f"{prefix}/{rank}" for prefix in (key, other_key) if prefix]
                while not (found := [candidate for candidate in candidates if store.check([candidate])]):
                    if time.monotonic() >= deadline:
                        return {}
                    time.sleep(_POLL_SECONDS)
                published[name] = json.loads(store.get(found[0]))
            return published
        return {}

    # ---- describing this machine ----

    def _describe_machine(self, describe: Describe, dealt: Collection[str]) -> Topics:
        if not self._is_first_rank_of_machine:
            return {}
        return {
            "script": self._encode_code(),
            "data": self._data,
            "arguments": self.encode_arguments(describe),
            "dealt": json.dumps(list(dealt)),
            "allowed": json.dumps(list_allowed_differences()),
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
        """Return a Trainer's arguments and what ``describe`` adds, as they are sent: without any text."""
        try:
            return json.dumps(hide_texts(self.describe_arguments() | describe()))
        except Exception as error:  # arguments can be any objects, and a failed check must not end training
            logger.debug("The machines cannot compare their settings (%s).", type(error).__name__)
            return "{}"

    def _fingerprint_data(self, datasets: Mapping[str, object], tokenizers: Iterable[object]) -> None:
        self._data = json.dumps(compute_fingerprints(datasets, tokenizers))

    def _fingerprint_loaders(self, loaders: Sequence[Any]) -> None:
        datasets = {name: getattr(loader, "dataset", None) for name, loader in _name_loaders(loaders).items()}
        dataset_ids = [id(dataset) for dataset in datasets.values()]
        if dataset_ids != self._dataset_ids:
            self._dataset_ids = dataset_ids
            self._fingerprint_data(datasets, [getattr(loader, "collate_fn", None) for loader in loaders])

    def _collect_details(
        self, differences: Iterable[MachineDifference], dealt: Mapping[str, object]
    ) -> Topics:
        """Return what is too costly for every start: the syntax or samples of whatever differs, by name."""
        from hf_decentral.features.comparison.fingerprint import hash_loaded_samples

        if not self._is_first_rank_of_machine:
            return {}
        subjects = {found.subject for found in differences if found.effect is Effect.UNKNOWN}
        details = {name: json.dumps(hash_loaded_samples(dealt[name])) for name in subjects & dealt.keys()}
        for name, path in _list_local_modules():
            if name in subjects:
                with suppress(OSError, SyntaxError, ValueError, RecursionError):
                    tree = ast.parse(Path(path).read_bytes())
                    forms = (ascii(describe_syntax(tree, only_logic)) for only_logic in (False, True))
                    details[name] = json.dumps([xxhash.xxh32_hexdigest(form.encode()) for form in forms])
        return details

    # ---- judging ----

    def _find_differences(self, descriptions: Mapping[str, Topics]) -> list[MachineDifference]:
        """Return how the machines differ from the first, in the topics that they have described."""
        from hf_decentral.features.comparison.fingerprint import TOKENIZER, describe_differences

        (first_name, first), *others = descriptions.items()
        dealt = json.loads(first.get("dealt", "[]"))
        differences = []
        for name, other in others:
            values = {
                topic: (json.loads(first[topic]), json.loads(other[topic]))
                for topic in first.keys() & other.keys()
            }
            if "script" in values:
                (first_modules, first_files), (modules, files) = values["script"]
                self._record("script", [first_files, files])  # The launcher has warned of these files.
                # Rank 0 often imports more, so only the modules that both have imported count.
                for module in sorted(first_modules.keys() & modules.keys()):
                    if first_modules[module] != modules[module]:
                        text = f"{name} differs from {first_name} in {module}"
                        differences.append(MachineDifference("script", name, module, text))
            other_data = describe_differences(*values["data"], first_name, name) if "data" in values else {}
            for subject, text in other_data.items():
                effect = Effect.UNKNOWN if subject in dealt else Effect.NONE
                effect = Effect.SPOILS if subject == TOKENIZER else effect
                differences.append(MachineDifference("data", name, subject, text, effect))
            if "arguments" in values:
                deals_equal_data = bool(dealt) and not other_data
                for setting in list_differences(*values["arguments"]):
                    spoils = self.changes_model(setting.label, deals_equal_data)
                    effect = Effect.SPOILS if spoils else Effect.UNKNOWN
                    text = setting.describe(first_name, name)
                    differences.append(MachineDifference("arguments", name, setting.label, text, effect))
        return differences

    def changes_model(self, label: str, deals_equal_data: bool) -> bool:
        """Return whether workers that differ in this setting are known to train a wrong model."""
        is_custom = label.startswith("--") and label[2:].partition("[")[0] in self.custom_arguments
        if is_custom or _MAY_SUIT_MACHINE.search(label):
            return False
        if _FOLLOWS_DATA.search(label):
            return deals_equal_data
        scheduler_field = _SCHEDULER_FIELD.fullmatch(label)
        return scheduler_field is None or _SHAPES_SCHEDULE.search(scheduler_field[1]) is not None

    def _refuse(self, differences: Iterable[MachineDifference], allowed: Collection[str]) -> None:
        refused = [found for found in differences if found.effect is Effect.SPOILS]
        refused = [found for found in refused if found.topic not in allowed]
        if not refused:
            return
        topics = list(dict.fromkeys(found.topic for found in refused))
        advice = "; ".join(ADVICE_BY_TOPIC[topic] for topic in topics)
        error = MismatchError(
            f"the machines differ: {join_texts(refused)}",
            "expected the same code, data and settings on all machines, since each worker computes its share "
            "of one training",
            f"{advice}. If the difference is intended, {describe_how_to_allow(topics)}",
        )
        error.is_permanent = True
        raise error

    def _report(self, differences: Iterable[MachineDifference], allowed: Collection[str]) -> None:
        """Record the differences for the final report, and warn once of those that may matter."""
        doubtful = []
        for found in differences:
            is_new = self._is_new(found)
            self._seen.add((found.topic, found.text))
            if found.topic == "data" or (is_new and found.effect is not Effect.NONE):
                self._record(found.topic, [found.text])
            if is_new and found.effect is not Effect.NONE and found.topic not in allowed:
                doubtful.append(found)
        if doubtful and self._state.machines.is_reporter:
            topics = list(dict.fromkeys(found.topic for found in doubtful))
            self._warn(
                f"The machines differ, which may change the result: {join_texts(doubtful)}. If that is "
                f"intended, {describe_how_to_allow(topics)}."
            )

    def _is_new(self, found: MachineDifference) -> bool:
        return (found.topic, found.text) not in self._seen

    def _record(self, topic: str, texts: Iterable[str]) -> None:
        known = self._state.differences.setdefault(topic, [])
        for text in texts:
            if text and text not in known and len(known) < MAX_LISTED:
                known.append(text)


def is_dealt(loader: Any) -> bool:
    """Return whether a loader reads this worker's share of indices that all workers draw alike."""
    samplers = [getattr(loader, name, None) for name in ("batch_sampler", "sampler")]
    samplers.append(getattr(samplers[0], "sampler", None))
    return any(isinstance(sampler, BatchSamplerShard | DistributedSampler) for sampler in samplers)


def _name_loaders(loaders: Sequence[Any]) -> dict[str, Any]:
    return {f"the data of loader {number}": loader for number, loader in enumerate(loaders, 1)}


def _find_dealt_datasets(loaders: Sequence[Any]) -> dict[str, object]:
    return {name: loader.dataset for name, loader in _name_loaders(loaders).items() if is_dealt(loader)}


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

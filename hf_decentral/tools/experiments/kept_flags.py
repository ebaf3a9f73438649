"""The scripts' flags that a resumed run keeps as they were at its start.

A ``record`` is the run's settings.json or trainer_state.json. It is None for a new run, and on a machine that
has no checkpoint yet.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from transformers.trainer_callback import ExportableState, TrainerCallback

from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.migrations import RUN_VERSION, RUN_VERSION_KEY, upgrade_kept_flags, upgrade_run_record
from hf_decentral.sync.transport.messages import gather_if_distributed
from hf_decentral.tools.experiments.catalog import find_bundled_file
from hf_decentral.tools.text import hub
from hf_decentral.tools.text.languages import identify_language, strip_region
from hf_decentral.tools.text.pretraining import STREAM_VALIDATION_CONTEXTS
from hf_decentral.tools.text.readers import read_json_object
from hf_decentral.utils.log import warn_once_per_terminal

# `fused` is listed although a checkpoint restores it: the gradient scaler depends on the optimizer as built.
_KEPT_BOOLEAN_FLAGS = ("paper_protocol", "mixed_lengths", "fused", "hold_out")
_RECORDED_FLAGS = (
    *("dataset_name", "dataset_revision", "bucket_mb", "source_lang", "target_lang", "prefix"),
    *("model_as_stored", "former_recipe"),
    *("data_version", "training_pairs", "training_sample"),  # read_pairs sets these
)
_PAPER_BUCKET_MB = 25.0  # DDP and the paper's code, Decent-DP, use this bucket size
_STATE_KEY = "KeptFlags"


def _get_kept_boolean_flags(settings: object) -> dict[str, bool]:
    return {name: getattr(settings, name) for name in _KEPT_BOOLEAN_FLAGS if hasattr(settings, name)}


class KeptFlags(TrainerCallback, ExportableState):
    """A callback that records the flags in trainer_state.json, which every kind of checkpoint has."""

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Add the flags to the Trainer's state."""
        vars(self).update(_get_kept_boolean_flags(args))
        vars(self).update({name: getattr(args, name, None) for name in _RECORDED_FLAGS})
        # A launch is an id and its first step. A resumed run inherits those that led to its checkpoint.
        saved = state.stateful_callbacks.get(_STATE_KEY, {}).get("attributes", {})
        earlier = upgrade_kept_flags(saved)["launches"] if state.global_step else []
        self.launches = [*earlier, [gather_if_distributed(uuid.uuid4().hex)[0], state.global_step]]
        # The entry is added here, because the state of an older checkpoint lacks it.
        state.stateful_callbacks[_STATE_KEY] = self.state()

    def state(self) -> dict[str, Any]:
        """Return the flags in the form in which the Trainer saves a callback."""
        return {"args": {}, "attributes": {**vars(self), RUN_VERSION_KEY: RUN_VERSION}}


def is_checkpoint_of_run(checkpoint: Path, step: int, state: Any) -> bool:
    """Return whether the run with this Trainer state has passed through the checkpoint of ``step``.

    Its folder may also hold checkpoints of other runs, and of steps that a resumed run has taken again.
    """
    launches = state.stateful_callbacks[_STATE_KEY]["attributes"]["launches"]
    saved = upgrade_kept_flags(read_saved_flags(checkpoint / "trainer_state.json") or {})
    expected = [launch for launch, first_step in launches if first_step < step]
    found = [launch for launch, first_step in saved["launches"] if first_step < step]
    return step <= state.global_step and found == expected


def read_saved_flags(record: Path) -> Mapping[str, Any] | None:
    """Return the flags in a record, as they were stored."""
    saved = read_json_object(record)
    if saved is None:
        return None  # the code that resumes the run reports a missing or damaged file
    # trainer_state.json has the flags under this callback's name, and settings.json at its top level.
    callbacks = saved.get("stateful_callbacks") or {}
    return dict(callbacks.get(_STATE_KEY, {}).get("attributes", saved))


def _gather_saved_flags(record: Path | None) -> Mapping[str, Any] | None:
    """Return the flags of the first worker that can read its record. Collective."""
    gathered = gather_if_distributed(read_saved_flags(record) if record else None)
    found = [flags for flags in gathered if flags is not None]
    if not found:
        return None
    return upgrade_kept_flags(upgrade_run_record(found[0], record or "the run's checkpoint"))


def find_former_recipe(settings: Any, record: Path | None) -> Path | None:
    """Return the recipe that a resumed run keeps, if its ``--recipe`` has changed since. Collective."""
    saved = _gather_saved_flags(record)
    if saved is None or saved["former_recipe"] or not settings.former_recipe:
        return None
    recipe = find_bundled_file("scripts", f"recipes/{settings.former_recipe}")
    warn_once_per_terminal(
        f"The run began before {settings.recipe} changed, and resumes with the settings of {recipe}."
    )
    return recipe


def pin_dataset_revision(settings: Any, dataset_flag: str, record: Path | None) -> None:
    """Set ``dataset_revision`` to a commit: the given one, else a resumed run's, else the Hub's. Collective.

    It stays as it is unless all workers get the same answer from the Hub.

    Args:
        dataset_flag: the name of the flag that holds the dataset.
    """
    saved = _gather_saved_flags(record) or {}
    name = hub.get_hub_id(getattr(settings, dataset_flag))
    revision = settings.dataset_revision
    saved_revision = None
    if name and name == hub.get_hub_id(saved.get(dataset_flag)):
        saved_revision = saved.get("dataset_revision")

    if hub.is_commit(saved_revision):
        if not hub.is_commit(revision):
            if revision:
                warn_once_per_terminal(
                    f"The run resumes with --dataset_revision {saved_revision}, as it began."
                )
            revision = saved_revision
        elif revision != saved_revision:
            warn_once_per_terminal(
                f"dataset_revision is {revision} from here on; the run began with {saved_revision}"
            )

    local_commit = hub.find_commit(name, revision) if name else None
    commits = set(gather_if_distributed(local_commit))
    if len(commits) == 1:
        settings.dataset_revision = commits.pop() or revision


def choose_bucket_size(settings: Any, run: Settings, record: Path | None) -> None:
    """Set ``bucket_mb`` for plain gossip with ``--paper_protocol``, unless the user has. Collective.

    A new run takes the paper's size. A resumed run keeps its own, since a checkpoint is stored by bucket.

    Args:
        run: this package's settings, from the flags and all other sources.
    """
    saved = _gather_saved_flags(record)
    is_plain_gossip = run.topology != ALLREDUCE and not run.has_auto_topology and run.averaging == "plain"
    # A machine that joins through a lighthouse has no record of how the others began.
    if not is_plain_gossip or run.lighthouse or run.is_explicitly_set("bucket_mb"):
        return
    if saved is None and settings.paper_protocol:
        settings.bucket_mb = _PAPER_BUCKET_MB
    elif saved is not None and saved["paper_protocol"]:
        settings.bucket_mb = saved["bucket_mb"]


def choose_stream_validation_tokens(settings: Any, record: Path | None) -> int | None:
    """Return the tokens that a stream holds out first; None for a run that began without. Collective."""
    saved = _gather_saved_flags(record)
    if saved is not None:
        tokens: int | None = saved["validation_tokens"]
        return tokens
    return int((settings.eval_contexts or STREAM_VALIDATION_CONTEXTS) * settings.block_size)


def restore_kept_flags(settings: object, record: Path | None) -> None:
    """Set the flags as a resumed run began. Collective."""
    flags = _gather_saved_flags(record)
    if flags is None:
        return
    for name, requested in _get_kept_boolean_flags(settings).items():
        saved = bool(flags[name])
        setattr(settings, name, saved)
        if saved != requested:
            warn_once_per_terminal(f"The run resumes with --{name} {str(saved).lower()}, as it began.")
    if hasattr(settings, "source_lang"):
        _restore_translation_settings(settings, flags)


def _restore_translation_settings(settings: Any, saved: Mapping[str, Any]) -> None:
    """Set how the model is loaded, and any languages and prefix that were left out, as the run began."""
    settings.is_resumed = True
    settings.data_version = saved["data_version"]
    settings.model_as_stored = saved["model_as_stored"]
    settings.source_lang = settings.source_lang or saved["source_lang"]
    settings.target_lang = settings.target_lang or saved["target_lang"]
    if settings.prefix is not None or not settings.model:
        return
    # Older runs found the model's task prefix only for two-letter codes, so they had none for `French`.
    languages = (settings.source_lang, settings.target_lang)
    has_long_language_names = any(
        identify_language(name) not in (None, strip_region(name)) for name in languages
    )
    if saved["prefix"] or has_long_language_names:
        settings.prefix = saved["prefix"] or ""

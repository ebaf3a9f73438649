"""Check the flags of all runs, and prepare their data, in one process that needs no GPU.

    python -m hf_decentral.tools.experiments.preflight SCRIPT RUNS

``RUNS`` is a JSON list of :class:`RunCheck`.
"""

from __future__ import annotations

import io
import json
import os
import sys
from collections.abc import Sequence
from contextlib import redirect_stderr
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from hf_decentral.errors import DecentralizedError

# A Trainer's arguments refuse these precisions on a machine without GPU.
_WITHOUT_GPU = ("--tf32=false", "--bf16=false", "--fp16=false")


class RunCheck(NamedTuple):
    """A run to check: its name, its script's arguments, its workers, and whether to prepare its data.

    With ``only_downloads``, preparing ends before anything is tokenized.
    """

    name: str
    arguments: Sequence[str]
    workers: int
    prepares: bool
    only_downloads: bool = False


def _import_script(path: Path) -> ModuleType:
    sys.path.insert(0, str(path.parent))
    try:
        return import_module(path.stem)
    finally:
        sys.path.remove(str(path.parent))


def _check_run(script: ModuleType, run: RunCheck, is_dry_run: bool = False) -> list[str] | None:
    """Check a run's flags; return those with which the script prepares its data, or None if it streams."""
    from transformers import TrainingArguments  # these import torch

    from hf_decentral.job.config.settings import get_settings_from_flags
    from hf_decentral.job.config.sources import resolve_settings
    from hf_decentral.tools.experiments import pretraining_flags, translation_flags
    from hf_decentral.tools.experiments.recipe import parse_flag_values, parse_flags_and_recipe

    uses_trainer = issubclass(script.Settings, TrainingArguments)
    arguments = [*run.arguments, *_WITHOUT_GPU * uses_trainer]
    # Building a Trainer's arguments sets up the devices, which a dry run must leave alone.
    parse = parse_flag_values if uses_trainer and is_dry_run else parse_flags_and_recipe
    settings: Any = parse(script.Settings, arguments)
    if getattr(settings, "baseline", None):
        settings.baseline = None  # it may be a run that has yet to train
    if uses_trainer:
        translation_flags.check_settings(settings)
    else:
        pretraining_flags.check_pretraining_flags(settings)
        resolve_settings(get_settings_from_flags(settings))
        pretraining_flags.split_batch(settings, run.workers)
    return None if getattr(settings, "streaming", False) else [*arguments, "--prepare_only"]


def _download(script: ModuleType, arguments: list[str]) -> None:
    """Download the data, tokenizer and model that a run takes from the Hub."""
    from transformers import TrainingArguments  # these import torch

    from hf_decentral.tools.experiments.recipe import parse_flag_values
    from hf_decentral.tools.experiments.translation_languages import find_direction
    from hf_decentral.tools.text import load_seq2seq_model_and_tokenizer, pairs
    from hf_decentral.tools.text.sources import TextSource

    s: Any = parse_flag_values(script.Settings, arguments)
    if not issubclass(script.Settings, TrainingArguments):
        text = (s.dataset, s.tokenizer, s.text_column, s.validation_fraction, s.paper_protocol, s.cache_dir)
        TextSource(*text).download(s.dataset_revision)
        return
    found = find_direction(vars(s))
    languages = (found.source_lang, found.target_lang)
    columns = (found.source_column, found.target_column)
    pairs.download_pairs(languages, columns, s.dataset_name, s.dataset_config_name, s.dataset_revision)
    if s.model and not Path(s.model).exists():
        load_seq2seq_model_and_tokenizer(s.model)


def find_flag_problem(path: Path, runs: Sequence[RunCheck]) -> str | None:
    """Return why the script refuses the flags of a run, or None. It starts no process, and writes nothing."""
    script = _import_script(path)
    # The runs are launched without these variables.
    hidden = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith("DECENTRAL_")}
    try:
        for run in runs:
            if problem := _explain_refusal(script, run):
                return f"The run {run.name!r} would fail: {problem}"
        return None
    finally:
        os.environ.update(hidden)


def _explain_refusal(script: ModuleType, run: RunCheck) -> str:
    with redirect_stderr(io.StringIO()) as output:
        try:
            _check_run(script, run, is_dry_run=True)
        except DecentralizedError as error:
            return " ".join(str(error).split())
        except SystemExit:  # argparse has printed the usage, and then the cause
            return output.getvalue().rpartition("error: ")[2].strip()
    return ""


def main(path: Path, runs: Sequence[RunCheck]) -> None:
    """Check every run, and only then prepare data, which may take hours."""
    sys.argv = [str(path)]
    script = _import_script(path)
    preparations = []
    try:
        for run in runs:
            preparations.append((run, _check_run(script, run)))
        for run, arguments in preparations:
            if run.prepares and arguments and run.only_downloads:
                _download(script, arguments)
            elif run.prepares and arguments:
                script.main(arguments)
    except DecentralizedError as error:
        sys.exit(f"{type(error).__name__} in the run {run.name!r}: {error}")


if __name__ == "__main__":
    main(Path(sys.argv[1]), [RunCheck(*run) for run in json.loads(sys.argv[2])])

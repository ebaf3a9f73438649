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
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from hf_decentral.errors import DecentralizedError

# These flags turn off the precisions that TrainingArguments refuses on a machine without a GPU.
_FLAGS_WITHOUT_GPU = ("--tf32=false", "--bf16=false", "--fp16=false")
_SCRIPT_MODULE = "_training_script"


class RunCheck(NamedTuple):
    """A run to check: its name, its script's arguments, its workers, and whether to prepare its data.

    With ``only_downloads``, preparing ends before anything is tokenized.
    """

    name: str
    arguments: Sequence[str]
    workers: int
    prepares: bool
    only_downloads: bool = False


def import_script(path: Path) -> ModuleType:
    """Run a script's definitions. It is not imported by name, since a user's copy may have any name."""
    folder = str(path.resolve().parent)
    if folder not in sys.path:
        sys.path.insert(0, folder)  # as under `python SCRIPT`, it may import the modules beside it
    script = ModuleType(_SCRIPT_MODULE)
    script.__file__ = str(path)
    sys.modules[_SCRIPT_MODULE] = script  # dataclasses look their module up there
    exec(compile(path.read_bytes(), path, "exec", dont_inherit=True), vars(script))
    return script


def _check_run_flags(script: ModuleType, run: RunCheck, is_dry_run: bool = False) -> list[str] | None:
    """Check a run's flags; return those with which the script prepares its data, or None if it streams."""
    from transformers import TrainingArguments  # the imports here are late, since they load torch

    from hf_decentral.tools.experiments import pretraining_flags, translation_flags
    from hf_decentral.tools.experiments.recipe import parse_flag_values, parse_flags_and_recipe

    uses_trainer = issubclass(script.Settings, TrainingArguments)
    arguments = list(run.arguments)
    if uses_trainer:
        arguments += _FLAGS_WITHOUT_GPU
    # Building a Trainer's arguments sets up the devices, which a dry run must leave alone.
    parse = parse_flag_values if uses_trainer and is_dry_run else parse_flags_and_recipe
    settings: Any = parse(script.Settings, arguments)
    if getattr(settings, "baseline", None):
        settings.baseline = None  # the baseline's folder may not exist yet, if that run is still to train
    if uses_trainer:
        translation_flags.check_settings(settings)
    else:
        pretraining_flags.check_pretraining_flags(settings)
        pretraining_flags.split_batch(settings, run.workers)
    return None if getattr(settings, "streaming", False) else [*arguments, "--prepare_only"]


def _download_from_hub(script: ModuleType, arguments: list[str]) -> None:
    """Download the data, tokenizer and model that a run takes from the Hub."""
    from transformers import TrainingArguments  # the imports here are late, since they load torch

    from hf_decentral.tools.experiments.recipe import parse_flag_values
    from hf_decentral.tools.experiments.translation_languages import find_direction
    from hf_decentral.tools.text import load_seq2seq_model_and_tokenizer, pairs
    from hf_decentral.tools.text.sources import TextSource

    settings: Any = parse_flag_values(script.Settings, arguments)
    if not issubclass(script.Settings, TrainingArguments):
        source = TextSource(
            settings.dataset,
            settings.tokenizer,
            settings.text_column,
            settings.validation_fraction,
            settings.paper_protocol,
            settings.cache_dir,
        )
        source.download(settings.dataset_revision)
        return

    direction = find_direction(vars(settings), may_download=True)
    pairs.download_pairs(
        direction, settings.dataset_name, settings.dataset_config_name, settings.dataset_revision
    )
    if settings.model and not Path(settings.model).exists():
        load_seq2seq_model_and_tokenizer(settings.model)


def find_flag_problem(path: Path, runs: Sequence[RunCheck]) -> str | None:
    """Return why the script refuses the flags of a run, or None. It starts no process, and writes nothing."""
    # The runs are launched without DECENTRAL_* variables, so the check must not see them either.
    removed_variables = {
        name: os.environ.pop(name) for name in list(os.environ) if name.startswith("DECENTRAL_")
    }
    search_path = list(sys.path)
    command_line = sys.argv
    sys.argv = [str(path)]  # so that the script's .args file is read
    try:
        script = import_script(path)
        for run in runs:
            problem = ""
            with redirect_stderr(io.StringIO()) as output:
                try:
                    _check_run_flags(script, run, is_dry_run=True)
                except DecentralizedError as error:
                    problem = " ".join(str(error).split())
                except SystemExit:  # argparse has printed the usage, and then the cause
                    problem = output.getvalue().rpartition("error: ")[2].strip()
            if problem:
                return f"The run {run.name!r} would fail: {problem}"
        return None
    finally:
        os.environ.update(removed_variables)
        sys.path[:] = search_path
        sys.argv = command_line


def main(path: Path, runs: Sequence[RunCheck]) -> None:
    """Check every run, and only then prepare data, which may take hours."""
    sys.argv = [str(path)]
    script = import_script(path)
    preparations = []
    try:
        for run in runs:
            preparations.append((run, _check_run_flags(script, run)))
        for run, arguments in preparations:
            if not run.prepares or not arguments:
                continue
            if run.only_downloads:
                _download_from_hub(script, arguments)
            else:
                script.main(arguments)
    except DecentralizedError as error:
        sys.exit(f"{type(error).__name__} in the run {run.name!r}: {error}")


if __name__ == "__main__":
    main(Path(sys.argv[1]), [RunCheck(*run) for run in json.loads(sys.argv[2])])

"""The names, signatures, flags and scripts of every release still work; see fixtures/write_api.py."""

from __future__ import annotations

import inspect
import math
import re
import shutil
import zipfile
from functools import cache
from pkgutil import resolve_name

import pytest
import typer

import hf_decentral
from hf_decentral._former.moved import MODULES, NAMES
from hf_decentral.cli.app import build_app
from tests.fixtures.write_api import (
    command_flags,
    imported,
    listed_names,
    parameters,
    released_benchmarks,
    script_flags,
)
from tests.scripts import launches
from tests.scripts.launches import ROOT, begin, summary_of
from tests.warm import PYTHON

pytestmark = pytest.mark.filterwarnings("ignore:hf_decentral.* moved to:FutureWarning")
RELEASES = sorted(ROOT.glob("tests/fixtures/released_*"))
releases = pytest.mark.parametrize("release", RELEASES, ids=lambda folder: folder.name)
# Members of exported classes that only the package calls; docs/reference/api.md says so.
INTERNAL = re.compile(
    r"\.(Gossip\.(__init__|steady|land|leave)|(Prediction|Pending)\.__init__|Transport\.start)$"
)


def positional(words):
    return [word.rstrip("=") for word in words[: [*words, "*"].index("*")]]


def accepts(function, released):
    """Whether calls with the released parameters still bind, by position and by keyword."""
    adapter = getattr(function, "former_adapter", None)
    if adapter is not None and parameters(adapter)[1:] == released:
        return True
    today, former = parameters(function), getattr(function, "former_keywords", set())
    names = {word.rstrip("=") for word in today} | former | {"*"}
    renamed = {new for old, new in zip(released, today, strict=False) if old in former}
    return (
        all(word.rstrip("=") in names for word in released)
        and all(word.endswith("=") or word in ("*", *released, *renamed) for word in today)
        and len(positional(released)) <= len(positional(today))
        and all(a == b or a in former for a, b in zip(positional(released), positional(today), strict=False))
    )


def test_changed_signatures_are_detected():
    assert accepts(lambda a, b=0, c=0: None, ["a", "b="])
    broken = (lambda a: 0, lambda a, b: 0, lambda a, c=0, b=0: 0, lambda a, *, b=0: 0, lambda a, b=0, *, c: 0)
    assert not any(accepts(function, ["a", "b="]) for function in broken)


@releases
def test_names_and_signatures(release):
    broken = []
    for name, *released in map(str.split, (release / "api.txt").read_text().splitlines()):
        if INTERNAL.search(name):
            continue
        try:
            value = imported(f"hf_decentral.{name}")
        except AttributeError as error:
            broken.append(f"{name}: {error}")
            continue
        if getattr(value, "__module__", "") == "transformers.trainer" and name.endswith(".evaluation_loop"):
            continue  # the released override passed its arguments on to this one
        if (released or inspect.isfunction(value)) and not accepts(value, released):
            broken.append(f"{name} took {released} and takes {parameters(value)}")
    assert not broken, "\n".join(["add these to hf_decentral/_former:", *broken])


@cache
def flags_of(script):
    return script_flags(max(ROOT.glob(f"scripts/**/{script}"), key=lambda path: len(path.parts)))


@releases
def test_flags(release):
    app = typer.main.get_command(build_app())
    commands, normalize = dict(command_flags(app)), app.context_settings["token_normalize_func"]
    missing = []
    for line in (release / "flags.txt").read_text().splitlines():
        program, flags = line.split(": ")
        today = flags_of(program) if program.endswith(".py") else commands[program]
        if program == "draw_algorithms.py":  # argparse takes --out as an abbreviation
            flags = flags.replace("--out ", "--output-dir ")
        spell = str if program.endswith(".py") else lambda flag: normalize(flag.lstrip("-"))
        missing += [f"{program} {flag}" for flag in flags.split() if spell(flag) not in map(spell, today)]
    assert not missing, "\n".join(missing)


@releases
def test_no_released_script_is_declared_internal(release):
    recorded = {line.partition(":")[0] for line in (release / "flags.txt").read_text().splitlines()}
    present = {path.name for path in ROOT.glob("benchmarks/*.py")}
    assert recorded & present <= released_benchmarks(ROOT) < present


def test_every_row_of_the_tables_resolves():
    for old in MODULES:
        exec(f"from hf_decentral.{old} import *", {})
    for old, new in NAMES.items():
        assert resolve_name(f"hf_decentral.{old}") is resolve_name(f"hf_decentral.{new}")


def test_a_moved_name_warns_at_the_import_and_an_unknown_one_fails():
    with pytest.warns(FutureWarning, match="moved to hf_decentral.sync.codecs.half.Half") as caught:
        from hf_decentral.codecs import Half  # noqa: F401
    assert caught[-1].filename == __file__
    for module in ("codecs", "errors", "cluster"):
        with pytest.raises(ImportError, match="nothing"):
            exec(f"from hf_decentral.{module} import nothing", {})


@pytest.mark.filterwarnings("error:hf_decentral.* moved to:FutureWarning")
def test_the_api_page_lists_current_names():
    listed = listed_names(ROOT)
    assert listed >= {f"hf_decentral.{name}" for name in hf_decentral.__all__}
    assert all(resolve_name(name) is not None for name in listed)


def each_version_of(script):
    """Return a mark that runs a test for one release of each different text of a script."""
    by_text = {zipfile.Path(release / "scripts.zip", script).read_bytes(): release for release in RELEASES}
    return pytest.mark.parametrize("release", by_text.values(), ids=lambda folder: folder.name)


def run_copy(release, script, folder, *arguments):
    shutil.unpack_archive(release / "scripts.zip", folder)
    output = folder / "run"
    words = [PYTHON, str(folder / script), f"--output_dir={output}", "--max_steps=2", *arguments]
    return summary_of(begin(words, output), output)


@each_version_of("pretrain_gpt2.py")
@pytest.mark.processes
def test_a_copy_of_the_pretraining_script_runs(release, tmp_path):
    summary = run_copy(release, "pretrain_gpt2.py", tmp_path, *launches.SMALL, "--save_every=1")
    assert summary["steps"] == 2 and math.isfinite(summary["val_loss"])


@each_version_of("finetune_translation.py")
@pytest.mark.processes
def test_a_copy_of_the_translation_script_runs(release, tmp_path):
    flags = (
        "--size=tiny --vocabulary_size=600 --max_tokens=300 --max_samples=20 --max_source_length=12 "
        "--max_target_length=12 --report_to=none --save_steps=1 --average_last=2 --generation_num_beams=1"
    )
    summary = run_copy(release, "finetune_translation.py", tmp_path, *flags.split())
    assert 0 <= summary["bleu"] <= 100 and (tmp_path / "run" / "predictions.txt").is_file()

"""A program that follows the last release's manual still works. CONTRIBUTING.md says how to store that."""

import ast
import re
import shlex
import zipfile
from pkgutil import resolve_name

import pytest
import typer

from hf_decentral.cli.app import build_app
from hf_decentral.tools.experiments.recipe import parse_flag_values
from tests.docs.examples import run_example
from tests.manual import ROOT, find_blocks, find_commands
from tests.processes import run
from tests.scripts.launches import script

[ARCHIVE] = ROOT.glob("tests/fixtures/released_*/manual.zip")
with zipfile.ZipFile(ARCHIVE) as archive:
    PAGES = {name: archive.read(name).decode() for name in archive.namelist() if name.endswith(".md")}

# What the manual showed, and an upgrade step of the changelog replaces.
REMOVED = set()
# An example with one of these texts is an excerpt of a script that the page does not show.
EXCERPTS = (
    "balance_count_labels",
    "ignores_padding",
    "add_callback",
    "result.metrics",
    "loss.item()",
    "scheduler.step()",
    "send_notification",
    "rows.csv",
)

EXAMPLES = {
    f"{page}-{index}": code
    for page, text in PAGES.items()
    if page != "docs/reference/python.md"  # its blocks are signatures
    for index, code in enumerate(find_blocks(text, "python"))
}
PROGRAMS = {name: code for name, code in EXAMPLES.items() if not any(text in code for text in EXCERPTS)}
TRAINING = {name: code for name, code in PROGRAMS.items() if re.search(r"train\(|backward\(", code)}


def exists(name):
    try:
        resolve_name(name)
    except (ImportError, AttributeError):
        return False
    return True


def test_only_the_removed_names_are_gone():
    rows = re.findall(r"^- `(hf_decentral[\w.]*)`: (.*(?:\n  .*)*)", PAGES["docs/reference/api.md"], re.M)
    listed = {f"{module}.{name}" for module, names in rows for name in re.findall(r"`(\w+)`", names)}
    imported = {
        f"{node.module}.{alias.name}"
        for code in EXAMPLES.values()
        for node in ast.walk(ast.parse(code))
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    assert listed and imported
    assert {name for name in listed | imported if not exists(name)} == REMOVED


def test_its_commands_parse():
    app = typer.main.get_command(build_app())
    typed = [words for text in PAGES.values() for words in find_commands(text)]
    assert typed
    for verb, *arguments in typed:
        app.commands[verb].make_context(verb, arguments, **app.context_settings)


@pytest.mark.parametrize("name", ["pretrain_gpt2", "finetune_translation"])
def test_its_flags_of_the_training_scripts_parse(name, monkeypatch):
    monkeypatch.chdir(ROOT)  # for the recipes
    text = "".join(find_blocks("".join(PAGES.values()), "bash")).replace("\\\n", " ")
    lines = re.findall(rf"scripts/{name}\.py (.*)", text)
    assert lines
    for line in lines:
        parse_flag_values(script(name).Settings, shlex.split(line, comments=True))


def test_the_scripts_and_config_files_that_it_names_are_there():
    named = set(re.findall(r"(?<![\w/])(?:scripts|accelerate_configs)/[\w/]+\.\w+", "".join(PAGES.values())))
    assert named and not [name for name in named if not (ROOT / name).is_file()]


def run_alone(rank, code):
    exec(code, {"__name__": "page"})


@pytest.mark.processes
@pytest.mark.parametrize("name", sorted(PROGRAMS.keys() - TRAINING.keys()))
def test_an_example_runs(name):
    run(1, run_alone, PROGRAMS[name])  # in a process of its own, since an example may extend a table


@pytest.mark.processes
@pytest.mark.parametrize("name", TRAINING)
def test_an_example_trains_one_model(name, tmp_path):
    code = TRAINING[name]
    workers = 4 if "fully_shard" in code else 2
    [(before, after)] = set(run(workers, run_example, str(tmp_path), code))
    assert after < before

"""The manual's benchmark commands are valid, and the help explains everything there is."""

import typer

from hf_decentral.cli.app import build_app
from hf_decentral.tools.bench.report import COLUMNS
from hf_decentral.tools.bench.settings import MODELS
from hf_decentral.tools.bench.variants import TABLE, parse_variants
from tests.manual import read_commands
from tests.tools.bench.result_keys import KEYS
from tests.tools.bench.typed import read


def test_its_commands_are_valid():
    commands = [words for verb, *words in read_commands("reference/planner.md") if verb == "bench"]
    assert commands
    for words in commands:
        settings = read("bench", words)
        assert parse_variants(settings.variant_names, 4)
        assert settings.model in MODELS


def test_the_help_names_every_variant_model_key_and_column():
    command = typer.main.get_command(build_app("bench")).commands["bench"]
    text = " ".join(part.help for part in (command, *command.params))
    names = (*TABLE, *MODELS, *KEYS, *(heading for heading, *_ in COLUMNS))
    assert not [name for name in names if name.removeprefix("allreduce+") not in text]

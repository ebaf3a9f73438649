"""Type ``hf-decentral reproduce`` in an empty folder, and read the commands that it prints."""

import shlex
import sys

import pytest
from typer.testing import CliRunner

from hf_decentral.cli.app import build_app
from tests.warm import PYTHON


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "executable", PYTHON)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)  # or the paper's data is pinned


def reproduce(arguments):
    command = ["reproduce", *shlex.split(arguments, comments=True)]
    result = CliRunner().invoke(build_app("reproduce"), command, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def commands(arguments):
    lines = reproduce(f"--dry-run {arguments}").replace("\\\n", "").splitlines()
    # The script for several hosts starts each command through its shell function `run`.
    return [shlex.split(line.removeprefix("run ")) for line in lines if line.startswith(("env ", "run env "))]

"""What is typed after ``hf-decentral``, in this process."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

from hf_decentral.cli.app import build_app


def run(verb: str, words: list[str]) -> None:
    """Run a command; errors are raised and not shown."""
    build_app(verb)([verb, *words], standalone_mode=False)


def read(verb: str, words: list[str]) -> Any:
    """The settings that a benchmark or a calibration would have."""
    with patch("hf_decentral.tools.bench.app.main") as main:
        run(verb, words)
    return main.call_args.args[0]

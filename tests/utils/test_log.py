"""A status line reaches the console once, however a script has set up its log."""

import io
import logging

import pytest

from hf_decentral.utils import log


@pytest.mark.parametrize("obstacle", ["none", "handler's filter", "handler's level", "logger's filter"])
def test_a_status_line_is_shown_once(obstacle, monkeypatch, capsys, caplog):
    caplog.set_level(logging.INFO, log.logger.name)
    console, file = logging.StreamHandler(), logging.StreamHandler(io.StringIO())
    with monkeypatch.context() as patch:
        patch.setattr(logging.getLogger(), "handlers", [console, file])
        if obstacle.endswith("filter"):
            owner = console if obstacle.startswith("handler") else log.logger
            patch.setattr(owner, "filters", [logging.Filter("framework")])
        elif obstacle.endswith("level"):
            console.setLevel(logging.WARNING)
        log.print_startup_message("2 workers")
    assert capsys.readouterr().err.count("2 workers") == 1
    assert ("2 workers" in file.stream.getvalue()) == (obstacle != "logger's filter")

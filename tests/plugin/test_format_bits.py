"""A format below 4 bits says so if it saves nothing, and the report then advises no smaller one."""

import os

import pytest
import torch
from torch import nn

from hf_decentral import DecentralizedPlugin
from hf_decentral.plugin import report
from hf_decentral.plugin.format_bits import FormatBits
from tests.plugin.loops import accelerator
from tests.plugin.test_report import listen
from tests.processes import run


def adapter(rank):
    return FormatBits({"a": (rank, 4096), "b": (4096, rank)}, 2)


@pytest.mark.parametrize("averaging", ["int2", "int1", "subbit", "subbit(8)"])
def test_only_narrow_matrices_get_the_warning(averaging):
    assert f"{averaging} sends about 5.0 bits" in adapter(16).describe_missing_saving(averaging)
    assert not adapter(1024).describe_missing_saving(averaging)


def test_a_smaller_format_exists_only_where_it_sends_less():
    assert [adapter(rank).has_smaller_format("auto") for rank in (8, 16, 32)] == [False, False, True]
    assert adapter(16).has_smaller_format("int8") and adapter(16).has_smaller_format("bf16")
    assert adapter(1024).has_smaller_format("int1") and not adapter(1024).has_smaller_format("subbit(32)")


def _train_an_adapter(rank):
    os.environ.update(GROUP_RANK=str(rank), LOCAL_RANK="0")
    log, seen = listen(), {}
    for averaging in ("int1", "int4", "int8"):
        log.buffer.clear()
        DecentralizedPlugin(topology="allreduce", averaging=averaging).attach(own := accelerator())
        model = nn.Sequential(
            *(nn.Linear(*sides, bias=False) for sides in ((512, 512), (512, 16), (16, 512)))
        )
        model[0].requires_grad_(False)
        model, optimizer = own.prepare(model, torch.optim.SGD(model[1:].parameters(), 0.1))
        for _ in range(3):
            own.backward(model(torch.randn(2, 512)).square().mean())
            optimizer.step()
            optimizer.zero_grad()
        (running,) = report._unfinished
        has_smaller, figures = running._has_smaller_format(), running.finish()
        warnings = [record.getMessage() for record in log.buffer if "bits a parameter" in record.getMessage()]
        seen[averaging] = warnings, has_smaller, figures.get("sync_bytes_per_step")
    return seen


@pytest.mark.processes
def test_a_run_warns_once_with_the_bits_that_it_sends():
    first, second = run(2, _train_an_adapter)
    (warning,), has_smaller, sent = first["int1"]
    assert f"int1 sends about {8 * sent / (2 * 16 * 512):.1f} bits" in warning and not has_smaller
    assert first["int4"] == ([], False, sent) and first["int8"][:2] == ([], True)
    assert not second["int1"][0]

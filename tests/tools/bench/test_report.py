"""The figures, against numbers worked out by hand; the table and the picture."""

from __future__ import annotations

import io
from pathlib import Path

import pytest
from rich.console import Console

from hf_decentral.tools.bench import report
from hf_decentral.tools.bench.report import summarize_memory, summarize_variants

CASE = {
    "variant": "none", "step_seconds": 0.5, "low": 0.4, "high": 0.6, "ratio_to_ddp": None,
    "ratio_to_limit": 1.0, "ratio_to_compute": 1.0, "sent_bytes": 1e6, "waited_seconds": 0.0,
    "extra_memory_bytes": 0,
}  # fmt: skip
RESULT = {
    "what": "two hosts",
    "cases": [CASE, {**CASE, "variant": "ddp_tuned", "ratio_to_limit": 2.0, "bucket": "4mb"}],
    "left_out": {"decent_dp:aer": "It is not here."},
}


def printed(table: object) -> str:
    console = Console(file=io.StringIO(), width=110)
    console.print(table)
    return console.file.getvalue()  # type: ignore[attr-defined]


def test_the_table_shows_units_and_omits_empty_columns():
    output = printed(report.build_benchmark_results_table(RESULT["cases"], "two hosts"))
    assert "500.0" in output and "1.00" in output
    assert "ddp_tuned (4mb)" in output
    assert "DDP / it" not in output  # there was no ddp
    assert "it / limit" in output


def test_skipped_variants_are_listed(capsys: pytest.CaptureFixture[str]):
    report.print_result(RESULT)
    assert "left out: decent_dp:aer\n  It is not here." in capsys.readouterr().out


def test_the_plot_is_a_picture(tmp_path: Path):
    report.plot_result(tmp_path / "sub" / "step.png", RESULT)
    assert (tmp_path / "sub" / "step.png").read_bytes().startswith(b"\x89PNG")


def raw(framed: bool = True) -> dict:
    """Two hosts of one worker, three blocks; what is in brackets is seconds, bytes, waited of a step."""

    def worker(*blocks: tuple, held: int = 0, notes: dict | None = None) -> tuple:
        return held, list(blocks), notes or {}

    first = {
        "none": worker((1.0, 0, None), (2.0, 0, None), (1.0, 0, None), held=100),
        "ddp": worker(
            (3.0, 4e6, None), (4.0, 4e6, None), (5.0, 4e6, None), held=150, notes={"bucket": "4mb"}
        ),
        "ring": worker((1.5, 1e6, 0.2), (2.0, 1e6, 0.4), (2.5, 1e6, 0.3), held=130),
    }
    second = {
        "none": worker((1.0, 0, None), (1.0, 0, None), (1.0, 0, None), held=100),
        "ddp": worker((2.0, 5e6, None), (4.0, 5e6, None), (5.0, 5e6, None), held=170),
        "ring": worker((1.0, 2e6, 0.1), (4.0, 2e6, 0.1), (1.0, 2e6, 0.1), held=120),
    }
    return {"workers_per_host": 1, "framed": framed, "results": [first, second], "parameter_bytes": 20}


def test_medians_of_the_slowest_worker_and_ratios_inside_blocks():
    none, ddp, ring = summarize_variants(raw(), ["8mbit", "8mbit"])
    assert none["step_seconds"] == 1.0
    assert none["ratio_to_compute"] == none["ratio_to_limit"] == 1.0
    assert ddp["step_seconds"] == 4.0
    assert ddp["bucket"] == "4mb"
    assert (ddp["low"], ddp["high"]) == (3.5, 4.5)
    assert ddp["ratio_to_ddp"] == 1.0
    assert ddp["ratio_to_compute"] == 3.0  # of 3, 2, 5
    assert ddp["ratio_to_limit"] == pytest.approx(0.8)  # of 3, 4, 5 over the 5 seconds of its bytes
    assert ddp["sent_bytes"] == 5e6
    assert ddp["waited_seconds"] == 2.0  # above compute: of 2, 2, 4
    assert ring["ratio_to_ddp"] == 2.0  # of 3 / 1.5, 4 / 4, 5 / 2.5
    assert ring["waited_seconds"] == pytest.approx(0.3)
    assert ring["sent_bytes"] == 2e6
    assert none["hidden_share"] is None
    assert ring["hidden_share"] == pytest.approx(0.85)  # 2e6 bytes take 2 seconds
    assert ddp["hidden_share"] == pytest.approx(0.6)
    assert [case["extra_memory_bytes"] for case in (none, ddp, ring)] == [0, 70, 30]


def test_the_limit_of_each_host_is_its_own_rate():
    ring = summarize_variants(raw(), ["1mbit", "16mbit"])[2]
    assert ring["ratio_to_limit"] == pytest.approx(2.5 / 8)  # 1e6 bytes at 1 Mbit/s take 8 seconds


def test_framing_is_added_where_it_was_not_counted():
    ring = summarize_variants(raw(framed=False), ["1mbit", "16mbit"])[2]
    assert ring["ratio_to_limit"] == pytest.approx(2.5 / 8 / (1514 / 1448))


def test_without_a_rate_the_limit_is_computing():
    for case in summarize_variants(raw(), ["none", "none"]):
        assert case["ratio_to_limit"] == case["ratio_to_compute"]


def test_workers_of_a_host_send_together():
    given = raw() | {"workers_per_host": 2}
    assert summarize_variants(given, ["8mbit"])[2]["sent_bytes"] == 3e6


def test_bytes_are_a_mean_since_some_blocks_have_one_exchange_more():
    given = raw()
    given["results"][1]["ring"][1][0] = (1.0, 5e6, 0.1)
    assert summarize_variants(given, ["8mbit", "8mbit"])[2]["sent_bytes"] == 3e6


def test_uncounted_figures_are_none():
    given = raw()
    given["results"][1]["ring"][1][2] = (1.0, None, 0.1)
    assert summarize_variants(given, ["8mbit", "8mbit"])[2]["sent_bytes"] is None
    for result in given["results"]:
        del result["ddp"]
    assert summarize_variants(given, ["8mbit", "8mbit"])[1]["ratio_to_ddp"] is None


def test_memory_in_units_of_the_parameters():
    ddp, ring = summarize_memory(raw())
    assert (ddp["variant"], ring["variant"]) == ("ddp", "ring")
    assert (ddp["memory_above_local"], ring["memory_above_local"]) == (3.5, 1.5)

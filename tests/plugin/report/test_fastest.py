"""The comparison with the fastest machine alone, and the few lines of an ordinary run."""

import re
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from hf_decentral.cli.app import build_app
from hf_decentral.plugin.report.early_line import format_early_line
from hf_decentral.plugin.report.fastest import compute_pass_share
from hf_decentral.plugin.report.figures import compute_run_metrics
from hf_decentral.plugin.report.final_report import format_report
from hf_decentral.plugin.report.summary import RunSummary, add_measured_speeds, add_row_shares
from hf_decentral.sync.handlers.job_clock import JobTimes
from hf_decentral.sync.handlers.state import Shares, StockJob
from hf_decentral.sync.handlers.tally import TrainingTotals
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.trainer.evaluation.limits import Freedom, Limit
from hf_decentral.utils.launched import DETACHED_VARIABLE, LaunchInfo
from hf_decentral.utils.log import print_notice_once

LEAVE_OUT = "so leave it out: hf-decentral launch --setup --processes 0 --ssh HOST ..."


def make_run(speeds, seconds, rate=1e5, **more):
    """Return a job of ``seconds`` whose passes take a machine of speed 1 alone 100 s."""
    times, computing = JobTimes.add_up(), 100 / sum(speeds)
    times.spent.update(computing=computing, waiting=seconds - computing)
    times.alone["computing"] = 100 / speeds[0]
    totals = [[TrainingTotals(11, seconds, seconds - computing, 1e6, 8e6, computing / 10)]] * len(speeds)
    names, link = dict(enumerate(["home", "rented", "second"])), LinkBandwidth(rate, False)
    each = {unit: 1 / speed for unit, speed in enumerate(speeds)}
    more |= {"times": times, "mean_step": times.scaled(1 / 10), "is_trainer": True}
    return RunSummary("machine", totals, each, names, link, **more)


def describe(run):
    return format_report(run, compute_run_metrics(run))


@pytest.mark.parametrize(
    ("speeds", "seconds", "gains", "advice"),
    [
        ((1, 4), 30, [3.33, 0.83], f"this machine slows the job, {LEAVE_OUT}"),
        ((1, 4), 22, [4.55, 1.14], f"this machine adds little, {LEAVE_OUT}"),
        ((1, 2), 40, [2.5, 1.25], ""),
        ((1, 1.05), 90, [1.11], ""),
        ((4, 1), 24, [1.04], ""),
        ((1, 4, 4), 12.5, [8, 2], f"this machine adds little, {LEAVE_OUT}"),
        ((1, 1.5, 1.5), 40, [2.5, 1.67], ""),
        ((1, 4, 2), 30, [3.33, 0.83], "the machines beside rented slow the job, so leave them out"),
    ],
)
def test_both_lines_compare_with_a_faster_machine(monkeypatch, speeds, seconds, gains, advice):
    monkeypatch.setenv(*LaunchInfo().to_environment().popitem())
    run = make_run(speeds, seconds)
    for text in (describe(run), format_early_line(run, [run.mean_step] * 2)):
        found = re.findall(r"([\d.]+) times as fast as (.+?) alone", text)
        fastest_first = list(zip(gains, ["this machine", "rented"], strict=False))[::-1]
        assert [(float(x), name) for x, name in found] == fastest_first
        assert text.count("stock") == 1 and f"{found[0][1]} alone (the best stock choice)" in text
        assert advice in text and ("leave" in text) == bool(advice)
    assert compute_run_metrics(run)["speedup_over_fastest"] == pytest.approx(gains[-1], abs=0.006)


def test_under_another_launcher_both_lines_compare_with_the_stock_job():
    # DDP sends 400 kB in bf16, in one bucket, which takes 160 ms after 2 s of computing. The run waits 1 s.
    run = replace(make_run((1, 4), 30, 2e7, compares_with_stock=True), compute_seconds={0: 2.0, 1: 0.5})
    step = JobTimes.add_up()
    step.spent.update(computing=2.0, waiting=1.0)
    step.alone["computing"] = 10.0
    for text in (describe(run), format_early_line(run, [step] * 2)):
        assert "a step takes 3 s, an estimated 0.72 to 0.83 times as fast as the best stock choice" in text
        assert "(DDP on rented or DDP with bf16 gradients on all machines), so one machine is faster" in text
        assert not re.search("alone|leave|launch", text)
    assert "or 0.36 to 0.42 to the same loss with 2 times" in describe(replace(run, step_ratio=2))
    assert "2.5 s for DDP on rented, and 2.16 s to 3.12 s for DDP with" in describe(run)
    assert "To measure it" in describe(run)
    assert "estimated" not in (plain := describe(replace(run, is_ddp=True))) and "plain DDP" in plain


@pytest.mark.parametrize(
    ("rate", "gain", "best", "does_stock_win"),
    [(1e5, "1.82", "ZeRO-3 on one machine", False), (1e9, "0.91 to 1.00", "ZeRO-3 on all machines", True)],
)
def test_the_best_stock_choice_depends_on_the_link(rate, gain, best, does_stock_win):
    run = make_run((1, 1), 55, rate, stock_job=StockJob("ZeRO-3", "ZeRO-3", 1.5), step_ratio=1.2)
    text = describe(replace(run, compares_with_stock=True))
    assert f"an estimated {gain} times as fast as the best stock choice ({best})" in text
    assert ("so the stock job on all machines is faster" in text) == does_stock_win


def test_under_our_launcher_the_gain_over_one_machine_comes_second_if_the_stock_job_needs_all():
    run = make_run((1, 1), 55, 1e9, step_ratio=1.2)
    step = JobTimes.add_up()
    step.spent.update(computing=5.0, waiting=0.5)
    step.alone["computing"] = 10.0
    for text in (describe(run), format_early_line(run, [step] * 2)):
        assert re.findall(r"([\d.]+) times as fast as (the best stock choice|this machine)", text) == [
            ("1.00", "the best stock choice"),
            ("1.82", "this machine"),
        ]
        assert text.count("so the stock job on all machines is faster") == text.count("same loss") == 1
    assert "took 55 s as plain DDP, about 1.82 times" in describe(replace(run, is_ddp=True))


def test_launchers_on_one_computer_claim_no_speed():
    run = make_run((1, 1), 500, 1e9, compares_with_stock=True, is_one_computer=True)
    for text in (describe(run), format_early_line(run, [run.mean_step] * 2)):
        assert "no speedup is estimated" in text and not re.search("as fast|would take", text)


def test_only_our_launcher_is_named_in_the_advice_to_leave_a_machine_out():
    assert "this machine slows the job, so leave it out" in (text := describe(make_run((1, 4), 30)))
    assert "--ssh" not in text


def test_the_fastest_machine_alone_takes_as_long_as_the_planner_says():
    flags = "plan --params 1M --hosts 2 --link 1gbit --step-seconds 12.5 --speeds 1,4"
    output = " ".join(CliRunner().invoke(build_app("plan"), flags.split()).output.split())
    planned = re.search(r"the fastest machine alone: ([\d,]+) ms", output)[1].replace(",", "")
    gain = compute_run_metrics(make_run((1, 4), 30))["speedup_over_fastest"]
    assert 30 * gain == pytest.approx(int(planned) / 1000, rel=0.01)


def test_only_passes_and_evaluations_shrink_on_the_fastest_machine():
    step = JobTimes({"computing": 2 + 1}, {"computing": 8 + 1})
    run = make_run((1, 4), 50, pass_share=compute_pass_share(step, 4))
    run.times.alone.update(computing=90, evaluation=20, checkpoints=5)
    assert run.baselines.compute_gain_over_fastest(run.times) == pytest.approx(
        (80 / 4 + 10 + 20 / 4 + 5) / 50
    )


def test_a_machine_is_as_fast_as_all_its_workers():
    run = make_run((1, 1), 50, processes={0: 1, 1: 2})
    assert "1.00 times as fast as rented alone" in describe(run)
    shares = Shares()
    shares.equal_share_seconds = {0: 1.0, 1: 2.0, 2: 0.5}
    assert "0.80 times as fast as rented alone" in describe(add_measured_speeds(run, shares, [0, 1, 1]))


def test_further_steps_count_against_the_first_machine():
    text = describe(make_run((1, 2), 40, step_ratio=1.3))
    assert "or 0.96 and 1.92 to the same loss" in text and "this machine slows the job" in text


def test_a_detached_run_names_its_first_machine(monkeypatch):
    monkeypatch.setenv(DETACHED_VARIABLE, "1")
    run = replace(make_run((1, 4), 30), names={0: "alpha", 1: "beta"})
    for text in (describe(run), format_early_line(run, [run.mean_step] * 2)):
        assert "3.33 times as fast as alpha alone" in text and "this machine" not in text
        assert "alpha slows the job, so leave it out of --ssh" in text


def test_an_ordinary_report_has_few_rows(monkeypatch):
    monkeypatch.setenv(*LaunchInfo(names=["home", "rented"], round_trip=0.05).to_environment().popitem())
    equal = add_row_shares(make_run((1, 1), 60, chosen_format="int4"), [{0: 4, 1: 4}], [0, 1])
    assert describe(equal).splitlines() == [
        "hf-decentral: train() took 60 s, about 1.67 times as fast as this machine alone "
        "(the best stock choice).",
        "  time      11 steps, 6 s each; computing 83%, waiting 17%",
        "  sent      100 kB per machine and step in int4; DDP sends 8.0 times as much, "
        "and would take 69 s a step",
    ]
    unequal = replace(make_run((1, 2), 40), shares={0: 1 / 3, 1: 2 / 3}, follows_speeds=True)
    assert [row.split()[0] for row in describe(unequal).splitlines()[1:]] == ["time", "sent", "shares"]


@pytest.mark.parametrize("attached", [False, True])
def test_a_notice_of_all_machines_appears_once_in_the_terminal(monkeypatch, caplog, attached):
    print_notice_once.cache_clear()
    caplog.set_level("INFO", "hf_decentral")
    monkeypatch.setenv(*LaunchInfo(attached=attached).to_environment().popitem())
    Limit(Freedom.AHEAD, "a layer may keep state").announce()
    assert ("batches stay on their worker" in caplog.text) != attached

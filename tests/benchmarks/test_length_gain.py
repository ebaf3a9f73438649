"""The benchmark of real lengths: its samples, its sleeping passes, its figures, and the flags it refuses."""

import argparse
import json

import numpy as np
import pytest
from transformers import trainer_pt_utils

from benchmarks import length_gain, length_samples
from benchmarks.length_results import Run, describe
from hf_decentral.features.balance.heads import explain_unknown_loss
from tests.launch.rig import needs_namespaces, needs_sshd


def make_worker(tokens, seconds, ends):
    """Return the record of a worker with one pass in each step."""
    steps = [
        {"end": end, "passes": [{"tokens": count, "checksum": count, "seconds": time}]}
        for count, time, end in zip(tokens, seconds, ends, strict=True)
    ]
    return {"steps": steps, "job_seconds": ends[-1], "metrics": {"train_loss": 3.0, "eval_loss": 2.0}}


ALONE = Run([make_worker([9, 340, 340], [9, 4, 4], [12, 16, 20])], 1, 30.0, "")


def test_drawn_lengths_cost_what_the_instructions_do():
    lengths = np.reshape(length_samples.draw_lengths(4000, seed=0), (-1, 2, 2, 2))
    machines = (2 * lengths.max(-1) + 30).sum(-1)
    assert lengths.mean() == pytest.approx(198, rel=0.02)
    assert machines.sum() / machines.max(-1).sum() == pytest.approx(1.67, abs=0.02)


@pytest.mark.parametrize("order", length_samples.STEP_ORDERS)
def test_a_sorted_step_keeps_its_lengths(order):
    drawn, ordered = (np.reshape(length_samples.draw_lengths(5, 0, own), (5, 8)) for own in ("random", order))
    assert (np.sort(drawn) == np.sort(ordered)).all()
    assert (ordered[:, 0] == drawn.max(1)).all()


def test_half_jobs_keep_the_micro_batches():
    halves = [length_samples.take_share(list(range(8)), machine, 2) for machine in range(2)]
    assert halves == [[0, 1, 4, 5], [2, 3, 6, 7]]


if hasattr(trainer_pt_utils, "BatchRebalanceSampler"):

    def test_batch_rebalance_gets_the_same_samples_in_each_step():
        samples = length_samples.undo_rebalance_shuffle([[k] for k in range(24)])
        sampler = trainer_pt_utils.BatchRebalanceSampler([1] * 24, 8, dp_size=1, grad_accum=1)
        assert [{samples[k][0] // 8 for k in step} for step in sampler] == [{0}, {1}, {2}]


def test_passes_sleep_by_their_padded_tokens_and_the_loss_stays_known(tmp_path, monkeypatch):
    pytest.importorskip("trl")
    pytest.importorskip("peft")
    from benchmarks import length_job

    monkeypatch.chdir(tmp_path)
    options = argparse.Namespace(steps=2, seed=42, token_seconds=0.0002, slowdown=2.0)
    case, rival = length_gain.parse_case("slow_local"), length_gain.RIVALS["alone"]
    job = length_job.Job(**length_gain.make_jobs(case, rival, tmp_path, options)[0])
    trainer = length_job.create_trainer(job)
    recorder = length_job.Recorder(trainer.model, 0, job.token_seconds[0], job.pass_overhead)
    trainer.add_callback(recorder)
    trainer.train()
    assert explain_unknown_loss(trainer.model) == ""
    run = Run([{"steps": recorder.steps}], 1, 0.0, "")
    padded = sum(2 * max(map(len, job.train[k : k + 2])) for k in range(8, 16, 2))
    assert (run.padded_tokens, run.checksums) == (padded, [sum(map(sum, job.train[8:]))])
    assert run.step_seconds > run.split_step().computing == pytest.approx(0.0004 * (padded + 120), rel=0.2)


def test_a_step_is_accounted_for_and_compared_with_the_closing_report():
    workers = [
        make_worker([4, 270, 70], [1, 3.2, 0.8], [8, 12, 16]),
        make_worker([5, 70, 270], [1, 0.8, 3.2], [8, 12, 16]),
    ]
    output = "a step takes 4 s (computing 10%, waiting 90%)\ntrain() took 16 s.\n computing 50%, waiting 45%"
    assert describe(Run(workers, 1, 20.0, output).summarize(ALONE)).split("\n    ") == [
        "step 4.00 s (1.00 x), train() 16.00 s (1.25 x), command 20.00 s (1.50 x)",
        "computing 2.00 s (50%), for 340 padded tokens in all",
        "waiting for unequal tokens 1.00 s (25%), for varying speed 0.20 s (5%)",
        "link, encoding, optimizer and other programs 0.80 s (20%)",
        "training loss 3.0000, validation loss 2.0000",
        "its report: waiting 45%",
    ]
    assert "NOT COMPARABLE" in describe(Run(workers[:1], 1, 20.0, "").summarize(ALONE))


@needs_namespaces
@needs_sshd
def test_rivals_alternate_and_cases_share_their_run_alone(tmp_path, monkeypatch):
    order, path = [], tmp_path / "runs.json"

    def run_rival(case, rival, options):
        assert path.exists() == bool(order)
        order.append(1 if rival.is_single else case.machines)
        return ALONE

    monkeypatch.setattr(length_gain, "run_rival", run_rival)
    flags = ["--cases", "two", "four+slow_link", "sorted", "--repeats=2", f"--json={path}"]
    length_gain.measure(length_gain.parse_options(flags))
    assert order == [1, 2, 4, 1, 2, 2, 1, 4, 2, 1]
    assert [run["step_gain"] for run in json.loads(path.read_text())["four+slow_link"]["auto"]] == [1, 1]


@pytest.mark.parametrize(
    ("flags", "advice"),
    [
        ("--steps=7", "above --warmup"),
        ("--token_seconds=nan", "above 0"),
        ("--cases=four+slow", "'slow'; choose from"),
        ("--cases=two+four", "contradict"),
        ("--cases=real+slow_remote", "only a sleeping machine"),
        ("--rivals alone auto alone", "--repeats"),
    ],
)
def test_a_bad_flag_is_refused(capsys, flags, advice):
    with pytest.raises(SystemExit):
        length_gain.parse_options(flags.split())
    assert advice in capsys.readouterr().err

"""The notes below a plan's table are few, and true for the job."""
# ruff: noqa: F811  # the tests take the imported fixture by its name

import json

import pytest

from tests.cli.plan_command import typed  # noqa: F401

PAPER = "--model gpt2 --hosts 4 --workers-per-host 4 --link 25gbit --step-seconds 0.245"
ADAPTER = "--hosts 2 --link 50mbit --step-seconds 6 --topology allreduce --averaging int4"


def list_notes(out):
    return out.split(" note: ")[1:]


def test_no_warning_gives_way_to_a_lesser_note(typed):
    job = "--params 124M --hosts 8 --link 200mbit --round-trip 0.05 --loss 0.001 --step-seconds 40"
    job += " --speeds 2,1,1,1,1,1,1,1 --sharded --averaging plain --steps 600000"
    rows, loss, assumed = list_notes(typed(*job.split(), "--topology", "every(64, ring),aer")[1])
    assert "mixes slowly" in rows
    assert "one machine's loss" in loss
    assert "--balance speed" in assumed and "packet loss" in assumed and "--sharded is not used" in assumed


@pytest.mark.parametrize("flags", ["", "--step-tokens 500000"])
def test_a_trial_is_told_the_step_ratio_of_its_own_length(typed, tmp_path, flags):
    job = f"{PAPER} {flags} --topology aer --averaging plain".split()
    _, out, _ = typed(*job, "--steps", "600000")
    typed(*job, "--steps", "1000", "--json", str(tmp_path / "trial.json"))
    rows = json.loads((tmp_path / "trial.json").read_text())["rows"]
    (ratio,) = (row["steps_to_same_loss"] for row in rows if row["topology"] == "aer")
    assert len(list_notes(out)) == 2 and "check in" not in out
    assert f"1,000 steps will look worse: expect it to get there with {100 * (ratio - 1):.0f} % more" in out


def test_a_trial_is_advised_if_it_can_pass_and_the_method_is_advised(typed, tmp_path):
    job = f"{PAPER} --topology aer --averaging plain --prices {tmp_path / 'ratios.yaml'}".split()
    (tmp_path / "ratios.yaml").write_text("gossip: 1.02")
    assert "check in a trial of 1,000 steps" in typed(*job)[1]
    (tmp_path / "ratios.yaml").write_text("gossip: 1.3")  # faster than plain DDP, but not than its bf16 hook
    _, out, _ = typed(*job)
    assert out.startswith("Change nothing") and "trial" not in out


@pytest.mark.parametrize(
    ("params", "rank", "warns"), [("8B", 16, True), ("1B", 32, True), ("207M", 16, False)]
)
def test_an_adapter_of_a_base_models_size_gets_a_warning(typed, params, rank, warns):
    code, out, _ = typed(*ADAPTER.split(), "--params", params, "--rank", str(rank))
    assert code == 0
    assert out.startswith(f"warning: --params {params} is very large for an adapter of rank {rank}") == warns


def test_advice_to_change_nothing_says_why_it_passes_over_a_faster_row(typed):
    job = f"{PAPER} --intra-link pcie --steps 600000".split()
    _, out, _ = typed(*job)
    assert out.startswith("Change nothing") and "The table has gossip on aer at 1." in out
    assert "auto gossips with your own optimizer" in out
    assert "The table has" not in typed(*PAPER.split())[1]  # in 10,000 steps, gossip needs too many more

"""``hf-decentral plan`` as it is typed."""
# ruff: noqa: F811  # the tests take the imported fixture by its name

from __future__ import annotations

import json
import re
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import yaml

from hf_decentral.job.planner import plan
from hf_decentral.job.planner.measured import write_cluster_file
from hf_decentral.job.planner.plan_report import MAX_ROWS, select_rows_to_print
from hf_decentral.job.planner.scaling import predict_scaling
from hf_decentral.job.planner.step_ratios import (
    Training,
    estimate_stream_ratio,
)
from hf_decentral.sync.codecs.gradients.formats import get_loss_warning
from hf_decentral.utils import pictures
from tests.cli.plan_command import typed  # noqa: F401
from tests.job.planner.clusters import CODINGS, cluster
from tests.manual import read_page

ASSUMED = (
    *("--model", "gpt2", "--hosts", "4", "--workers-per-host", "4", "--link", "25gbit"),
    *("--intra-link", "pcie", "--step-seconds", "0.245"),
)
KEYS = {
    *("topology", "codec", "step_seconds", "low", "high", "limited_by", "speedup_over_allreduce"),
    *("steps_to_same_loss", "hours_to_same_loss"),
    *("throughput", "hours", "cost", "sent_bytes", "rounds_to_consensus", "spectral_gap", "mark"),
}


@pytest.fixture
def file(tmp_path: Path) -> str:
    """A measured cluster of 2 hosts with 2 workers, in the folder of the test."""
    path = tmp_path / "cluster.json"
    write_cluster_file(path, cluster(hosts=2, each=2, link="200mbit", codings=CODINGS))
    return str(path)


def test_the_manuals_estimates_are_the_planners(typed):
    section = (
        read_page("reference/planner.md").partition("## Estimates for typical jobs")[2].partition("\n## ")[0]
    )
    jobs = [line.replace("`", "").split("|")[2:-1] for line in section.splitlines() if line.startswith("|")]
    [with_subbit] = re.findall(r"the first line's speedup becomes (\d\.\d)", section)
    assert jobs[2:]
    for number, (params, seconds, link, bf16, int4) in enumerate(jobs[2:]):
        flags = f"--hosts 2 --params {params} --step-seconds {seconds} --link {link} --averaging auto,subbit"
        code, out, _ = typed(*flags.split())
        assert code == 0 and (get_loss_warning("subbit") in out) == ("decentral_averaging: subbit" in out)
        rows = re.findall(r"allreduce\+(\w+) (\d+) x ([\d.]+)", out.replace(",", ""))
        steps = {name: int(ms) / 1000 * float(ratio) for name, ms, ratio in rows}
        shown = {"bf16": bf16.strip(), "int4": int4.strip()}
        if number == 0:
            shown["subbit"] = with_subbit
        assert shown == {name: f"{2 * float(seconds) / steps[name]:.1f}" for name in shown}


def test_from_plain_figures(typed, tmp_path: Path):
    path, launch = tmp_path / "new" / "plan.json", tmp_path / "new" / "launch.yaml"
    output = ("--steps", "600000", "--global-batch", "480", "--price", "1.2")
    code, out, _ = typed(*ASSUMED, *output, "--json", str(path), "--write", str(launch))
    assert code == 0
    content = json.loads(path.read_text())
    assert content.keys() == {
        *("verdict", "speedup_over_stock", "best_stock_choice", "assumed_steps"),
        *("rows", "recommendation", "gossip_break_even", "speedup_over_one_machine"),
    }
    assert content["recommendation"].keys() == {
        *("topology", "codec", "why", "speedup_over_allreduce", "optim", "method")
    }
    assert all(row.keys() >= KEYS for row in content["rows"])
    steps = [row["step_seconds"] * row["steps_to_same_loss"] for row in content["rows"]]
    assert steps == sorted(steps)
    names = {row["topology"] for row in content["rows"]}
    assert names >= {
        "allreduce",
        "complete",
        "aer",
        "hierarchical",
        "one_peer_exponential",
        "base_graph",
        "ring",
    }
    base = next(r for r in content["rows"] if (r["topology"], r["codec"]) == ("allreduce", "plain"))
    assert base["hours"] == pytest.approx(600_000 * base["step_seconds"] / 3600)
    assert base["cost"] == pytest.approx(16 * 1.2 * base["hours"])
    assert out.startswith(content["verdict"]) and "decentral_method: auto" in content["verdict"]
    assert f"the same loss {content['speedup_over_stock']:.2f} times as fast" in content["verdict"]
    assert "for a job of 600,000 steps of pre-training" in out and content["assumed_steps"] is None
    assert "allreduce" in out and "samples" in out and "nothing was measured" in out
    assert yaml.safe_load(launch.read_text())["mpirun_config"] == {"decentral_method": "auto"}
    assert f"accelerate launch --config_file {launch} --machine_rank RANK --main_process_ip ADDRESS" in out


def test_the_gain_over_one_machine_follows_speeds_round_trip_and_loss(typed, tmp_path: Path):
    job = "--params 10M --hosts 2 --link 100mbit --step-seconds 2 --step-cv 0"
    job += " --topology allreduce --averaging int4"
    job += f" --json {tmp_path / 'plan.json'}"

    def gain(flags):
        code, out, _ = typed(*f"{job} {flags}".split())
        assert code == 0 and "machine alone: 4,000 ms" in out
        return json.loads((tmp_path / "plan.json").read_text())["speedup_over_one_machine"]

    assert 2 > gain("--round-trip 0.2") == gain("--latency 0.1") > 1 > gain("--round-trip 0.2 --loss 0.03")
    assert gain("--speeds 1,3") == pytest.approx(4 / 3, abs=0.03)
    for flags in ("--loss 0.001", "--round-trip 50", "--round-trip 1 --latency 1", "--loss 0.1 --latency 1"):
        code, _, error = typed(*f"{job} {flags}".split())
        assert code and flags.split()[0] in error


def test_only_unquantized_all_reduce_is_limited_to_one_connection(typed, tmp_path: Path):
    job = "--params 10M --hosts 2 --round-trip 0.05 --step-seconds 2 --step-cv 0 --topology complete"
    job += f" --averaging plain,bf16,int8 --force --json {tmp_path / 'plan.json'}"

    def predict(flags):
        assert typed(*f"{job} {flags}".split())[0] == 0
        rows = json.loads((tmp_path / "plan.json").read_text())["rows"]
        return {(row["topology"], row["codec"]): row["step_seconds"] for row in rows}

    lossy, one, many = map(predict, ("--link 100mbit --loss 0.001", "--link 9mbit", "--link 46mbit"))
    unstriped = {("allreduce", "plain"), ("allreduce", "bf16")}
    assert len(lossy) == 6
    assert lossy == pytest.approx({row: (one if row in unstriped else many)[row] for row in lossy})


def test_unequal_speeds_are_balanced(typed, tmp_path: Path):
    path, launch = tmp_path / "plan.json", tmp_path / "launch.yaml"
    # So small a model that a step is all compute.
    common = "--params 0.01M --hosts 2 --link 100gbit --step-seconds 1 --step-cv 0 --topology allreduce"

    def predict(flags: str) -> tuple[float, str, str]:
        words = f"{common} --averaging plain {flags} --force --json".split()
        code, out, err = typed(*words, str(path), "--write", str(launch))
        assert code == 0, err
        (row,) = json.loads(path.read_text())["rows"]
        written = yaml.safe_load(launch.read_text())["mpirun_config"].get("decentral_balance", "equal")
        advice = json.loads(path.read_text())["recommendation"]["why"]
        assert written == row["balance"] and ("--balance speed" in advice) == (written == "speed")
        return round(row["step_seconds"], 2), row["balance"], out

    seconds, balance, out = predict("--speeds 3,1")
    assert (seconds, balance) == (1.5, "speed")
    assert "2.00 times" in out and "3,000 ms" in out
    assert predict("--slow-worker 1=3") == (seconds, balance, out)
    assert predict("--speeds 3,1 --workers-per-host 2")[:2] == (1.5, "speed")
    assert predict("--speeds 3,3,3,1 --workers-per-host 2")[:2] == (1.2, "speed")
    assert predict("--speeds 3,1 --global-batch 6")[:2] == (1.67, "speed")  # 5 rows and 1
    seconds, balance, out = predict("--speeds 3,1 --global-batch 2")
    assert (seconds, balance) == (3.0, "equal") and "global batch of 2" in out
    assert predict("--speeds 2,2")[:2] == (1.0, "equal")
    assert predict("--speeds 1.02,1")[:2] == (1.02, "equal")


def test_the_gain_from_balancing_is_named(typed):
    job = "--params 124M --hosts 4 --link 100gbit --step-seconds 1 --speeds 2,1,1,1 --step-cv 0"
    _, out, _ = typed(*job.split())
    # The machines' speeds add up to 5, and with equal shares all four have the slowest one's.
    assert "which is 1.25 times as fast" in " ".join(out.split())


SLOW = ("--params", "124M", "--step-seconds", "0.5")


@pytest.mark.parametrize("seconds", ["1", "2"])
def test_there_is_one_answer_and_it_tops_the_table(typed, tmp_path: Path, seconds):
    job = f"--params 1B --hosts 4 --workers-per-host 4 --link 25gbit --step-seconds {seconds}"
    _, out, _ = typed(*job.split(), "--json", str(tmp_path / "plan.json"))
    advice = json.loads((tmp_path / "plan.json").read_text())["recommendation"]
    assert f"─ {advice['topology']}+{advice['codec']} " in out
    assert f"use gradient compression in {advice['codec']}," in out


@pytest.mark.slow
def test_a_large_model_is_sharded_and_one_machine_averages_inside_too(typed, tmp_path: Path):
    job = "--params 7B --hosts 2 --workers-per-host 8 --link 10gbit --step-seconds 4 --accumulation 4"
    job += f" --steps 3000 --fine-tuning --force --write {tmp_path / 'job.yaml'}"

    def write(flags=""):
        code, out, _ = typed(*f"{job} {flags}".split())
        assert code == 0
        return out, yaml.safe_load((tmp_path / "job.yaml").read_text())

    (tmp_path / "ratios.yaml").write_text("gossip: 1.2")
    out, file = write(f"--prices {tmp_path / 'ratios.yaml'}")
    assert float(re.search(r"same loss (\S+) times", out)[1]) == pytest.approx(1.32, abs=0.02)
    assert "140 GB" in out and file["distributed_type"] == "FSDP"
    assert not file["fsdp_config"]["fsdp_offload_params"]
    out, file = write("--gpu-memory 16")  # enough for AdamW, but not for AccumAdam
    assert file["mpirun_config"] == {"decentral_method": "auto"} and "each GPU lacks 1.5 GB" in out
    assert write("--gpu-memory 8")[1]["fsdp_config"]["fsdp_offload_params"]
    assert write("--gpu-memory 192")[1]["distributed_type"] == "MULTI_GPU"
    assert write("--gpu-memory 192 --sharded")[1]["distributed_type"] == "FSDP"


def test_two_hosts_on_a_slow_link(typed, tmp_path: Path):
    path = tmp_path / "plan.json"
    _, out, _ = typed(*SLOW, "--hosts", "2", "--link", "100mbit", "--steps", "600000", "--json", str(path))
    assert "e+0" not in out and "recommended: streamed gossip" in out
    names = {row["topology"] for row in json.loads(path.read_text())["rows"]}
    assert "every(4, complete)" in names and "every(4, aer)" not in names  # that is every eighth step


@pytest.mark.parametrize(
    ("flags", "machine"),
    [
        ("--same-batch", "one machine"),
        ("", "one machine"),
        ("--same-batch --averaging auto,subbit", "one machine"),
        ("--speeds 3,1", "the fastest machine"),
    ],
)
def test_it_recommends_one_machine_if_several_are_slower(typed, tmp_path: Path, flags, machine):
    job = f"--params 350M --step-seconds 0.6 --hosts 2 --link 5mbit --round-trip 0.03 --steps 200 {flags}"
    _, out, _ = typed(*job.split(), "--json", str(tmp_path / "plan.json"))
    speedup = json.loads((tmp_path / "plan.json").read_text())["speedup_over_one_machine"]
    assert speedup < 1 and out.startswith(f"Change nothing, and stay on {machine}:")
    assert f"{speedup:.2f} times as fast as the best stock choice ({machine} alone)" in out
    assert f"x {speedup:.2f}" in out and "recommended:" not in out and "mpirun_config" not in out
    for competing in ("start with", "as fast as All-Reduce", "faster than", "better choice"):
        assert competing not in out


@pytest.mark.parametrize(
    ("flags", "best", "opening"),
    [
        ("--link 10mbit", "one machine alone", "Change nothing, and stay on one machine:"),
        ("--link 2gbit --sharded", "FSDP or ZeRO on one machine", "With"),
        ("--link 10gbit --sharded", "FSDP's hybrid sharding with bf16 gradients on 2 machines", "With"),
        (
            "--link 10gbit --averaging plain",
            "DDP with bf16 gradients on 2 machines",
            "Change nothing, except",
        ),
        ("--link 400gbit --dtype bfloat16", "DDP on 2 machines", "Change nothing:"),
        ("--hosts 1 --intra-link 10gbit", "DDP with bf16 gradients on one machine", "Change nothing, except"),
        ("--hosts 1 --sharded", "FSDP or ZeRO on one machine", "Change nothing:"),
    ],
)
def test_it_names_the_best_stock_choice_and_says_if_that_wins(typed, flags, best, opening):
    job = "--params 1B --hosts 2 --workers-per-host 2 --intra-link nvlink --step-seconds 2"
    _, out, _ = typed(*f"{job} --topology allreduce {flags}".split())
    assert out.startswith(opening) and out.count(f"the best stock choice ({best})") == 1


def test_the_output_and_both_files_record_one_gain_over_the_best_stock_choice(typed, tmp_path: Path):
    job = "--params 8B --hosts 2 --workers-per-host 8 --link 10gbit --intra-link nvlink --step-seconds 4"
    path, launch = tmp_path / "plan.json", tmp_path / "launch.yaml"
    _, out, _ = typed(*job.split(), "--json", str(path), "--write", str(launch))
    content, written = json.loads(path.read_text()), " ".join(launch.read_text().replace("#", "").split())
    gain, best = content["speedup_over_stock"], content["best_stock_choice"]
    # One machine computes for 8 s. Two take 4 s, and the planner adds at most a fifth for waits and `split`.
    (split,) = (row for row in content["rows"] if (row["topology"], row["codec"]) == ("allreduce", "split"))
    to_loss = split["step_seconds"] * split["steps_to_same_loss"]
    assert 4 < to_loss < 4.8 and gain == pytest.approx(8 / to_loss, rel=0.02)
    # All-Reduce sends 32 GB in 25.6 s, of which only the backward pass hides a part.
    all_reduce = content["recommendation"]["speedup_over_allreduce"] * to_loss
    assert 25.6 + 4 / 3 < all_reduce < 25.6 + 4
    for text in (out, written, content["verdict"]):
        assert re.findall(r"([\d.]+) times as fast", text) == [f"{gain:.2f}"]
        assert f"the best stock choice ({best}), assuming 10,000 steps" in text
    lines = re.search(r"mpirun_config: .*?(?= recommended:)", out)[0]
    assert lines in written and "decentral_method: auto" in lines
    assert content["assumed_steps"] == 10_000 and not any(row["hours"] for row in content["rows"])


def test_it_warns_if_the_stock_job_wins_within_the_uncertainty(typed):
    job = "--params 124M --hosts 2 --step-seconds 1 --same-batch --topology allreduce --averaging int4"
    assert "may lose" in typed(*job.split(), "--link", "680mbit")[1]
    assert "may lose" not in typed(*job.split(), "--link", "2gbit")[1]


def test_all_weights_on_a_slow_link_get_streamed_gossip(typed, tmp_path: Path):
    job = "--params 350M --step-seconds 0.6 --same-batch --hosts 2 --link 50mbit --round-trip 0.03"
    path, launch = tmp_path / "plan.json", tmp_path / "launch.yaml"
    code, out, _ = typed(*job.split(), "--json", str(path), "--write", str(launch))
    assert code == 0 and "recommended: streamed gossip, with" in out
    assert "times as many steps (assumed)" in out and re.search(r"complete\+stream\(.*?\) \S+ x \S+\* x", out)
    speedup = json.loads(path.read_text())["speedup_over_one_machine"]
    assert speedup == pytest.approx(2 / estimate_stream_ratio(Training(has_accumadam=False), 30), rel=0.05)
    settings = yaml.safe_load(launch.read_text())["mpirun_config"]
    assert settings == {"decentral_method": "auto", "decentral_same_batch": True}


def test_a_faster_row_with_a_warning_does_not_overrule_one_machine(typed):
    job = "--params 124M --step-seconds 1 --hosts 4 --link 200mbit --averaging plain"
    _, out, _ = typed(*job.split(), "--topology", "every(64, ring)")
    assert "stay on one machine" in out and "with this package: uncompressed" in out and "mixes slowly" in out


@pytest.mark.parametrize(
    ("flags", "lines"),
    [
        ("", "decentral_method: auto"),
        ("--topology allreduce", "decentral_method: compression"),
        ("--topology allreduce --averaging auto", "decentral_method: compression"),
        (
            "--topology allreduce --averaging int4,int2",
            "decentral_topology: allreduce decentral_averaging: int2",
        ),
    ],
)
def test_the_run_chooses_unless_methods_are_named(typed, flags, lines):
    job = f"--params 124M --hosts 2 --link 500mbit --step-seconds 1 {flags}"
    assert f"mpirun_config: {lines} recommended" in typed(*job.split())[1]


def test_only_a_language_model_goes_below_4_bits(typed):
    job = ["--hosts", "2", "--link", "1gbit", "--step-seconds", "0.4", "--topology", "allreduce", "--model"]
    out = typed(*job, "gpt2")[1]
    assert "will use gradient compression in split" in out
    assert "another job would use gradient compression in int4" in out
    out = typed(*job, "bert-base")[1]
    assert "use gradient compression in int4, and reach" in out and "another job" not in out


def test_from_a_calibrated_cluster(typed, file):
    code, out, _ = typed("--cluster", file)
    assert code == 0
    assert "2 x 2 workers" in out and "note: nothing" not in out and "extrapolated" not in out


def test_prices_of_ones_own(typed, file, tmp_path: Path):
    own, path = tmp_path / "prices.yaml", tmp_path / "plan.json"
    own.write_text("gossip: 1.1\none_peer_exponential+int4: 1.15\n")
    assert typed("--cluster", file, "--prices", str(own), "--json", str(path))[0] == 0
    prices = {
        (r["topology"], r["codec"]): r["steps_to_same_loss"] for r in json.loads(path.read_text())["rows"]
    }
    assert prices["one_peer_exponential", "int4"] == 1.15 and prices["aer", "int8"] == 1.1
    own.write_text("gosip: 1.1")
    code, out, err = typed("--cluster", file, "--prices", str(own))
    assert code == 2 and not out and "'gossip'" in err


def test_what_if(typed, file):
    code, out, _ = typed("--cluster", file, "--hosts", "8", "--link", "10gbit")
    assert code == 0
    assert "2 x 2 workers were measured" in out and "8 x 2 are extrapolated" in out
    assert "10gbit between hosts" in out


def test_only_some(typed, tmp_path: Path):
    path = tmp_path / "plan.json"
    words = ("--topology", "ring,every(8, ring)", "--averaging", "plain", "--json", str(path))
    code, _, _ = typed(*ASSUMED, *words)
    assert code == 0
    assert {r["topology"] for r in json.loads(path.read_text())["rows"]} == {
        "allreduce",
        "ring",
        "every(8, ring)",
    }


def test_marks_are_reported(typed):
    code, out, _ = typed(
        *ASSUMED, "--topology", "every(32, ring),aer", "--averaging", "plain", "--steps", "600000"
    )
    assert code == 0
    assert "mixes slowly" in out and "every(32, ring)" in out
    assert "With gossip on aer" in out


def test_one_worker(typed, tmp_path: Path):
    launch = tmp_path / "one.yaml"
    code, out, _ = typed("--params", "124M", "--step-seconds", "0.245", "--write", str(launch))
    assert code == 0
    assert "one worker" in out.lower()
    assert yaml.safe_load(launch.read_text())["num_processes"] == 1


def test_a_single_host(typed):
    code, out, _ = typed(
        "--params", "124M", "--workers-per-host", "8", "--intra-link", "nvlink", "--step-seconds", "0.245"
    )
    assert code == 0
    assert "1 x 8 workers, 2000gbit inside" in out


def test_curves(typed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    png, drawn, save = tmp_path / "curves.png", [], pictures.save_figure
    monkeypatch.setattr(
        "hf_decentral.job.planner.scaling.predict_scaling", partial(predict_scaling, max_hosts=16)
    )
    monkeypatch.setattr(
        pictures, "save_figure", lambda figure, path: drawn.append(figure) or save(figure, path)
    )
    code, _, _ = typed(*ASSUMED, "--topology", "aer,every(8, ring)", "--png", str(png))
    assert code == 0
    assert png.read_bytes().startswith(b"\x89PNG")
    [figure] = drawn
    labels = {text.get_text() for text in figure.axes[1].texts}
    assert labels == {"All-Reduce", "aer", "every(8, ring)"}


def test_curves_of_one_host_ask_for_a_link_before_anything_is_shown(typed, tmp_path: Path):
    words = ("--params", "124M", "--workers-per-host", "8", "--step-seconds", "0.245")
    code, out, err = typed(*words, "--png", str(tmp_path / "curves.png"))
    assert code == 2 and not out and "--link" in err


def test_a_launch_file_is_not_lost(typed, tmp_path: Path):
    launch = tmp_path / "mine.yaml"
    launch.write_text("precious")
    code, _, err = typed(*ASSUMED, "--write", str(launch))
    assert code == 2 and "--force" in err and launch.read_text() == "precious"
    code, _, _ = typed(*ASSUMED, "--write", str(launch), "--force")
    assert code == 0 and "precious" not in launch.read_text()
    assert [path.name for path in tmp_path.iterdir()] == ["mine.yaml"]


def test_few_rows_hold_all_reduce_and_the_advice():
    for link in ("10mbit", "1gbit", "1000gbit"):
        planned = plan(cluster(hosts=4, each=4, link=link, codings=CODINGS))
        shown = {(row.topology, row.codec) for row in select_rows_to_print(planned)}
        assert len(shown) <= MAX_ROWS
        assert ("allreduce", "plain") in shown
        assert (planned.recommendation.topology, planned.recommendation.codec) in shown


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("--link", "25GB/s"), "25gbit, or 200gbit"),
        (("--link", "25gb"), "25gbit, or 200gbit"),
        (("--link", "9000gbit"), "9gbit?"),
        (("--step-seconds", "0.00001"), "--step-seconds=1e-05"),
        (("--step-seconds", "245000"), "--step-seconds 245?"),
        (("--step-seconds", "-1"), "seconds"),
        (("--step-cv", "5"), "in percent"),
        (("--step-cv", "nan"), "--step-cv"),
        (("--gpu-memory", "0"), "--gpu-memory"),
        (("--price", "-1"), "--price"),
        (("--hosts", "0"), "--hosts"),
        (("--workers-per-host", "-4"), "--workers-per-host"),
        (("--hosts", "100000"), "limit of 4,096"),
        (("--hosts", "4096"), "Expected 1 to 1,024"),
        (("--steps", "0"), "--steps"),
        (("--rank", "0"), "--rank=0"),
        (("--rank", "1"), "--rank=1 was given. Expected 2 to 4,096. Give the r of the LoraConfig."),
        (("--rank", "16"), "built-in --model 'gpt2'"),
        (("--accumulation", "0"), "--accumulation=0"),
        (("--uplink", "2MB/s"), "--uplink="),
        (("--global-batch", "-3"), "--global-batch"),
        (("--latency", "-3"), "--latency"),
        (("--latency", "30"), "3e-5"),
        (("--params", "7"), "--model and --params"),
        (("--dtype", "int8"), "bfloat16"),
        (("--model", "gpt-2-xl"), "gpt2-xl"),
        (("--slow-worker", "99=2"), "workers below 16"),
        (("--slow-worker", "x"), "3=2"),
        (("--speeds", "3,2,1"), "3,2,1"),
        (("--speeds", "3,0,1,1"), "3,0,1,1"),
        (("--speeds", "1e300,1e-300,1,1"), "1e300"),
        (("--speeds", "3,1,1,1", "--slow-worker", "1=2"), "--slow-worker"),
        (("--topology", "rign"), "'ring'"),
        (("--topology", ","), "--topology"),
        (("--averaging", "int9"), "'int8'"),
        (("--json", "/dev/null/x.json"), "cannot be written"),
        (("--png", "/dev/null/x.png"), "cannot be written"),
        (("--write", "/dev/null/x.yaml"), "cannot be written"),
    ],
)
def test_invalid_values_are_rejected(typed, words, said):
    code, _, err = typed(*ASSUMED, *words)
    assert code == 2
    assert said in " ".join(err.split())
    assert "Traceback" not in err


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ((), "--model or --params"),
        (("--params", "12"), "as in 124M"),
        (("--params", "20T", "--step-seconds", "99"), "10 trillion"),
        (("--params", "124M"), "--step-seconds"),
        (("--params", "124M", "--step-seconds", "0.245", "--hosts", "2"), "--link"),
        (("--dtype", "float16", "--step-seconds", "0.245"), "--params"),
        (("--params", "7B", "--step-seconds", "0.00245"), "--step-seconds 2.45"),
    ],
)
def test_missing_flags_are_named(typed, words, said):
    code, _, err = typed(*words)
    assert code == 2
    assert said in " ".join(err.split())


def broken(content, **changes) -> str:
    return json.dumps({**content, **changes})


@pytest.mark.parametrize(
    ("spoil", "said"),
    [
        (lambda c: "{", "cluster.json"),
        (lambda c: "[1, 2]", "list"),
        (lambda c: json.dumps({"cases": []}), "version 1"),
        (lambda c: broken(c, version=0), "version 1"),
        (lambda c: broken(c, workers=3), "hosts="),
        (lambda c: broken(c, workers=0), "workers=0"),
        (lambda c: broken(c, more=1), "more"),
        (lambda c: broken(c, work={**c["work"], "parameter_bytes": -5}), "parameter_bytes"),
        (lambda c: broken(c, cluster={**c["cluster"], "link": "25GB/s"}), "25GB/s"),
        (lambda c: broken(c, cluster={**c["cluster"], "compute": "often"}), "often"),
    ],
)
def test_files_of_something_else(typed, file, spoil, said):
    path = Path(file)
    path.write_text(spoil(json.loads(path.read_text())))
    code, _, err = typed("--cluster", file)
    assert code == 2
    assert said in " ".join(err.split())
    assert "Traceback" not in err


def test_a_file_that_is_not_there(typed, tmp_path: Path):
    code, _, err = typed("--cluster", str(tmp_path / "none.json"))
    assert code == 2 and "none.json" in err


def test_another_model_needs_its_step(typed, file):
    code, _, err = typed("--cluster", file, "--model", "gpt2")
    assert code == 2 and "--step-seconds" in err and "20 MB" in err
    code, out, _ = typed("--cluster", file, "--model", "gpt2", "--step-seconds", "0.9")
    assert code == 0 and "497.8 MB" in out


@pytest.mark.exhaustive
@pytest.mark.processes
def test_it_brings_no_training_libraries(tmp_path: Path):
    """What makes an answer slow is importing; the libraries of the Trainer are not needed."""
    code = (
        "import gc, os, sys\n"
        "gc.disable()\n"  # this and the quick exit save a quarter of the time
        f"sys.argv = ['hf-decentral', 'plan', *{list(ASSUMED)!r}]\n"
        "from hf_decentral.cli import main\n"
        "try:\n    main()\nexcept SystemExit as ended:\n    assert not ended.code\n"
        "heavy = {'transformers', 'accelerate', 'datasets', 'matplotlib'} & set(sys.modules)\n"
        "print('HEAVY', sorted(heavy), flush=True)\n"
        "os._exit(0)\n"
    )
    results = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=120
    )
    assert results.stdout.strip().endswith("HEAVY []")

"""Adapters in the planner: their shapes, bytes and step ratios, and the flags that describe their job."""

from __future__ import annotations

import json
import math

import pytest
import torch
import yaml
from typer.testing import CliRunner

from hf_decentral.cli.app import build_app
from hf_decentral.cli.plan import PlanCommand
from hf_decentral.errors import SettingsError
from hf_decentral.job.planner.adapters import (
    declare_adapter,
    find_rank,
    guess_adapter_shapes,
    schedule_chunks,
)
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.measured import write_cluster_file
from hf_decentral.job.planner.plan_settings import PlanSettings
from hf_decentral.job.planner.planning import plan, recommend_strategy
from hf_decentral.job.planner.ranking import Cost, choose_method
from hf_decentral.job.planner.step_ratios import (
    Training,
    estimate_format_ratio,
    estimate_gossip_ratio,
)
from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.sync.transport.collectives import WorkerPosition
from tests.job.planner.clusters import cluster

JOB = "--params 42M --rank 16 --hosts 2 --round-trip 0.05"
SHARED = "--step-seconds 9.2 --accumulation 4 --same-batch"
CABLE = "--link 200mbit --uplink 20mbit"


@pytest.fixture
def predict(tmp_path):
    """Run ``plan``, and return its text on one line and All-Reduce's rows by format."""

    def run(flags):
        path = tmp_path / "plan.json"
        words = ["plan", *flags.split(), "--topology", "allreduce", "--json", str(path)]
        result = CliRunner().invoke(build_app("plan"), words)
        assert result.exit_code == 0, result.output
        rows = json.loads(path.read_text())["rows"]
        return " ".join(result.output.split()), {row["codec"]: row for row in rows}

    return run


def get_seconds(rows):
    return {name: row["step_seconds"] for name, row in rows.items()}


def make_adapter(rank, parameters=4e6, **changes):
    shapes = guess_adapter_shapes(parameters, rank)
    return cluster(shapes=shapes, parameter_bytes=4 * sum(map(math.prod, shapes)), **{"hosts": 2, **changes})


@pytest.mark.parametrize("rank", [8, 16, 64])
def test_the_usual_sizes_get_the_shapes_of_an_8b_llama(rank):
    layers = [(4096, 4096), (4096, 1024), (4096, 1024), (4096, 4096), *[(4096, 14336)] * 2, (14336, 4096)]
    block = [shape for inputs, outputs in layers for shape in ((rank, inputs), (outputs, rank))]
    assert guess_adapter_shapes(42e6 * rank / 16, rank) == tuple(block * 32)


@pytest.mark.parametrize("rank", [4, 16, 128])
def test_predicted_bytes_are_those_of_a_peft_adapter(rank):
    profile = declare_adapter(make_adapter(rank, 1e6), rank, 1e6)
    shapes = {f"{k}.lora_{'AB'[k % 2]}.weight": shape for k, shape in enumerate(profile.work.shapes)}
    rows = plan(profile, topologies=["allreduce"]).rows
    quantized = [row for row in rows if formats.is_quantized(row.codec)]
    assert {"int4", "int2"} <= {row.codec for row in quantized}
    for row in quantized:
        fmt, cpu = formats.build_format(row.codec), torch.device("cpu")
        reducer = QuantizedReducer(dict(reversed(shapes.items())), fmt, WorkerPosition(0, 2), cpu)
        bits = formats.count_messages(row.codec) * sum(chunk.message_bits for chunk in reducer.chunks)
        assert 8 * row.sent_bytes == pytest.approx(bits)


def test_a_chunk_waits_for_its_last_matrix():
    # Backward produces the two tall matrices, and then the wide ones.
    shapes = ((16, 1024),) * 2 + ((1024, 16),) * 2
    grouped, alternating = (
        schedule_chunks(cluster(hosts=2, shapes=own), "int4") for own in (shapes, shapes[1:3] * 2)
    )
    assert grouped == ((0.5, 0.5), (1.0, 0.5)) and alternating == ((0.75, 0.5), (1.0, 0.5))
    assert schedule_chunks(cluster(hosts=2, shapes=shapes), "subbit") == ((1.0, 1.0),)  # they share a chunk


@pytest.mark.parametrize(
    ("link", "measured"), [(CABLE, 13.6), ("--link 100mbit", 5.9), ("--link 200mbit --uplink 160mbit", 5.3)]
)
def test_int4_is_predicted_within_15_percent_of_runs_through_ssh(predict, link, measured):
    _, rows = predict(f"{JOB} {SHARED} {link} --averaging int4")
    assert rows["int4"]["step_seconds"] == pytest.approx(measured, rel=0.15)


@pytest.mark.parametrize(("rank", "hosts"), [(8, 2), (16, 2), (16, 3)])
def test_the_gain_and_the_choice_of_auto_count_the_step_ratio(predict, rank, hosts):
    out, rows = predict(f"{JOB} {SHARED} {CABLE} --rank {rank} --hosts {hosts}")
    assert rows.keys() == {*formats.AUTO_CHOICES, *formats.ADAPTER_CHOICES}
    for name, row in rows.items():
        assert row["steps_to_same_loss"] == estimate_format_ratio(Training(hosts, rank=rank), name)
        assert f"allreduce+{name} ".replace("+plain", "") in out
    names = (*formats.AUTO_CHOICES, *formats.ADAPTER_CHOICES)
    chosen = choose_method({n: Cost(rows[n]["step_seconds"], rows[n]["steps_to_same_loss"]) for n in names})
    assert f"will use gradient compression in {chosen}," in out
    assert "another job would use gradient compression in int4" in out
    best = rows[chosen]
    gain = 9.2 / best["step_seconds"] / best["steps_to_same_loss"]
    assert f"same loss {gain:.2f} times as fast as the best stock choice (one machine alone)" in out
    assert formats.get_loss_warning("subbit") not in out and "start with" not in out


def test_a_second_message_costs_time_only_where_the_link_is_not_idle(predict):
    for rank, is_hidden in ((16, True), (128, False)):
        rows = predict(f"{JOB} {SHARED} {CABLE} --rank {rank} --params {rank * 2_621_440}")[1]
        seconds = get_seconds(rows)
        assert (seconds["subbit-idle"] < 1.05 * seconds["subbit"]) == is_hidden


def test_ratios_of_ones_own_hold_for_an_adapter():
    rows = plan(make_adapter(16), topologies=["allreduce"], prices={"allreduce+subbit": 3}).rows
    assert [row.steps_to_same_loss for row in rows if row.codec == "subbit"] == [3]


@pytest.mark.parametrize(("each", "ratio"), [(1, 1.02), (8, estimate_gossip_ratio(Training(2, 16)))])
def test_gossip_gets_the_adapters_step_ratio_with_few_optimizers(each, ratio):
    profile = make_adapter(16, each=each)
    planned = plan(profile, topologies=["aer"], averagings=["plain"])
    assert [row.steps_to_same_loss for row in planned.rows if row.topology == "aer"] == [ratio]


def test_auto_counts_the_step_ratio_of_the_runs_optimizer():
    profile, among = make_adapter(16), {"topologies": ["aer"], "averagings": ["plain"]}
    (row,) = (row for row in plan(profile, **among).rows if row.topology == "aer")
    job = Job.from_profile(profile, has_accumadam=False)
    ratio = estimate_gossip_ratio(Training(has_accumadam=False))
    assert (row.optim, row.steps_to_same_loss) == ("accumadam", 1.02)
    assert job.estimate_step_ratio(*recommend_strategy(job, **among)) == ratio


@pytest.mark.parametrize(("ratios", "count"), [("{}", 1), ('{"gossip": 1.0}', 0)])
def test_the_recommended_flags_name_the_optimizer_of_the_step_ratio(tmp_path, ratios, count):
    (tmp_path / "ratios.json").write_text(ratios)
    flags = f"{JOB} {SHARED} {CABLE} --topology aer --averaging plain"
    files = ["--prices", str(tmp_path / "ratios.json"), "--write", str(tmp_path / "launch.yaml")]
    result = CliRunner().invoke(build_app("plan"), ["plan", *flags.split(), *files])
    out = " ".join(result.output.split())
    assert "with this package: gossip on aer" in out  # without compression, one machine is faster
    written = (tmp_path / "launch.yaml").read_text()
    assert written.count("decentral_optim: accumadam") == count


def test_a_format_with_the_same_bytes_gives_way_to_the_more_exact_one(predict):
    out, rows = predict(f"{JOB} {SHARED} --link 2mbit --params 5M --rank 2")
    assert "int2" in rows and "int1" not in out and "subbit" not in out and "compression in int2" in out
    planned = plan(make_adapter(16), topologies=["allreduce"], averagings=["subbit(8)", "subbit(2)"])
    assert {row.codec for row in planned.rows} == {"plain", "subbit"} and len(planned.left_out) == 2
    # Narrow matrices that are no adapter's are sent in 4 bits.
    planned = plan(cluster(shapes=((8, 1024),) * 610), topologies=["allreduce"], averagings=["int1"])
    assert planned.recommendation.codec == "int4" and "int4" in planned.left_out["allreduce + int1"]


def test_the_slower_direction_counts(predict):
    links = "--link 20mbit", CABLE, "--link 20mbit --uplink 200mbit", "--link none --uplink 20mbit"
    first, *others = (predict(f"{JOB} {SHARED} {link} --averaging int4")[1] for link in links)
    assert others == [first] * 3


def test_only_the_last_backward_pass_hides_traffic(predict):
    def predict_step(flags):
        return get_seconds(predict(f"{JOB} {CABLE} --step-cv 0 --averaging int4 {flags}")[1])["int4"]

    one, two = predict_step("--step-seconds 4.6"), predict_step("--step-seconds 4.6 --accumulation 2")
    assert 1 < two - one <= 4.6 / 3
    assert predict_step(SHARED) == pytest.approx(two, abs=0.01)
    assert predict_step("--step-seconds 9.2 --same-batch") == pytest.approx(one, abs=0.01)


def test_a_spread_of_lengths_saves_padding_but_single_samples_cost_balance(predict):
    def predict_step(more):
        return get_seconds(predict(f"{JOB} {SHARED} --link 100gbit --averaging bf16 {more}")[1])["bf16"]

    equal = predict_step("")
    assert predict_step("--global-batch 8 --lengths 150,0") == pytest.approx(equal, rel=0.01)
    assert 0.7 < predict_step("--global-batch 8 --lengths 150,140") / equal < 0.9
    assert predict_step("--global-batch 4 --lengths 150,140") > equal


@pytest.mark.parametrize(
    ("flags", "advice"),
    [
        ({"lengths": "150"}, "write --lengths 150,120"),
        ({"lengths": "nan,1"}, "give the mean first"),
        ({"lengths": "150,-1"}, "give the mean first"),
        ({"global_batch": None}, "add --global-batch"),
        ({"global_batch": 1e6}, "count a step's samples"),
        ({"global_batch": 7}, "2 micro-batches"),
        ({"topology": "aer"}, "leave out --topology"),
    ],
)
def test_bad_lengths_are_refused(flags, advice):
    usual = {"model": "gpt2", "hosts": 2, "link": "1gbit", "step_seconds": 1}
    with pytest.raises(SettingsError, match=f"(?i){advice}"):
        PlanCommand(**usual | {"lengths": "150,140", "global_batch": 8} | flags).run()


def test_quantized_chunks_pay_the_latency_once(predict):
    near, far = (
        get_seconds(predict(f"{JOB} {SHARED} {CABLE} --averaging int4 --round-trip {seconds}")[1])["int4"]
        for seconds in (0, 0.4)
    )
    assert far - near == pytest.approx(0.2)


def test_the_launch_file_keeps_the_batch(predict, tmp_path):
    predict(f"{JOB} {SHARED} {CABLE} --averaging int4 --write {tmp_path / 'mine.yaml'}")
    assert yaml.safe_load((tmp_path / "mine.yaml").read_text())["mpirun_config"]["decentral_same_batch"]


def test_a_calibrated_adapter_is_recognized(tmp_path):
    def load(measured, **flags):
        write_cluster_file(tmp_path / "cluster.json", measured)
        return PlanSettings(tmp_path / "cluster.json", **flags).load_cluster_profile()[0]

    small, large = make_adapter(16), make_adapter(128)
    assert find_rank(load(small)) == 16 and load(small).work == small.work
    assert find_rank(load(small, params="42M", step_seconds=4)) == 16
    assert find_rank(load(small, model="gpt2", step_seconds=4)) == 0
    assert find_rank(load(small, params=str(small.work.parameter_bytes / 4), rank=8)) == 8
    assert find_rank(load(large)) == 0 and find_rank(load(large, rank=128)) == 128
    assert find_rank(load(cluster(), rank=8)) == 8
    with pytest.raises(SettingsError, match=r"--rank=8 .* 16"):
        load(small, rank=8)

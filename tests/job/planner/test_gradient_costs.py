"""The quantized All-Reduce in the planner: bytes, coding time, and when fewer than 4 bits are advised."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

from hf_decentral.errors import SettingsError
from hf_decentral.job.planner import codec_costs
from hf_decentral.job.planner.candidates import CandidateStrategy, estimate_quantizer_cost
from hf_decentral.job.planner.codec_costs import measure_quantizer_costs
from hf_decentral.job.planner.measured import CompressionCost, read_cluster_file, write_cluster_file
from hf_decentral.job.planner.plan_settings import PlanSettings
from hf_decentral.job.planner.planning import plan
from hf_decentral.job.planner.predict import (
    build_sync_method,
    predict_candidate_performance,
    predict_step_time,
)
from hf_decentral.job.planner.prices import validate_steps_to_loss_ratios
from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.codecs.gradients.formats import GPU_WORK, QUANTIZED, build_format
from hf_decentral.sync.transport.collectives import WorkerPosition
from tests.job.planner.clusters import cluster

CPU = torch.device("cpu")
SHAPES = ((300, 128), (128, 512), (512,), (8, 256))
PRICES = {"allreduce+int1": 1.03, "allreduce+int2": 1.02}


def advised(measured, prices=PRICES):
    return plan(
        measured, topologies=["allreduce"], averagings=["int8", "int4", "int2", "int1"], prices=prices
    ).recommendation.codec


@pytest.mark.parametrize("code", QUANTIZED)
def test_predicted_bytes_are_those_of_the_messages(code):
    shapes = {str(k): shape for k, shape in enumerate(SHAPES[::-1])}
    flat = {name: torch.randn(shape).flatten() for name, shape in shapes.items()}
    reduction = QuantizedReducer(shapes, build_format(code), WorkerPosition(0, 4), CPU)
    messages = sum(
        next(reduction.iter_all_reduce_collectives(piece, flat)).tensor.nbytes for piece in reduction.chunks
    )
    messages += sum(piece.residual_bits for piece in reduction.list_residual_chunks()) / 8
    measured = cluster(shapes=SHAPES, parameter_bytes=sum(g.nbytes for g in flat.values()))
    [row] = predict_candidate_performance(measured, [CandidateStrategy("allreduce", code)], interval=False)
    assert row.sent_bytes == pytest.approx(2 * 3 / 4 * messages)


def test_measured_costs_reach_the_planner_through_the_file(tmp_path):
    state = torch.get_rng_state()
    costs = measure_quantizer_costs(SHAPES, 4, CPU, 0.01)
    assert torch.equal(state, torch.get_rng_state())
    write_cluster_file(tmp_path / "cluster.json", cluster(shapes=SHAPES, gradient_codings=costs))
    measured = read_cluster_file(tmp_path / "cluster.json")
    assert {code: estimate_quantizer_cost(measured, code) for code in QUANTIZED} == costs
    assert all(cost.before_seconds > 0 and cost.after_seconds > 0 for cost in costs.values())
    larger = measured.work.scaled(2)
    assert not larger.shapes and larger.gradient_codings["int1"] == costs["int1"].scaled(2)


def test_a_calibration_times_the_kernels_that_a_run_takes(monkeypatch):
    kernels = Mock()
    monkeypatch.setattr(codec_costs, "fuse", lambda fmt, *_: kernels if fmt.fused_quantizer else None)
    measure_quantizer_costs(SHAPES, 2, CPU, 0.01)
    assert {call.args[1].dtype for call in kernels.encode.call_args_list} == {torch.bfloat16}
    assert kernels.decode_mean.call_count == kernels.encode.call_count


def describe_gpus(params="1B", **flags):
    settings = PlanSettings(params=params, hosts=2, link="3000gbit", step_seconds=4, step_cv=0, **flags)
    return settings.load_cluster_profile()[0]


def time_quantizing(job, code):
    method = build_sync_method(job, CandidateStrategy("allreduce", code))
    messages = 2 if method.early_messages else 1
    return messages * (method.coding.before_seconds + method.coding.after_seconds)


@pytest.mark.parametrize("code", QUANTIZED)
def test_a_large_model_pays_for_a_formats_bytes_and_a_small_one_for_its_launches(code):
    large, small, work = describe_gpus(), describe_gpus("3M"), GPU_WORK[code]
    adam_steps = time_quantizing(large, code) / large.work.local_seconds
    assert adam_steps == pytest.approx((work.encode_bytes + work.decode_bytes) / 28)
    chunks = codec_costs.plan_gradient_chunks(codec_costs.guess_transformer_shapes(3e6), code, 2, False)
    assert time_quantizing(small, code) > 10e-6 * work.launches * len(chunks)


def test_a_gpu_quantizes_and_looks_ahead_only_in_its_shard_and_moves_fewer_bytes_than_a_cpu():
    def count_look_ahead_bytes(job):
        # These formats differ only in their look-ahead once they cost nothing.
        free = dict.fromkeys(("int1", "int4"), CompressionCost(0.1))
        job = replace(job, work=replace(job.work, gradient_codings=free))
        ahead, plain = (predict_step_time(job, CandidateStrategy("allreduce", code)) for code in free)
        return 28 * (ahead - plain) / job.work.local_seconds

    alone, sharded = describe_gpus(), describe_gpus(workers_per_host=4, intra_link="nvlink", sharded=True)
    assert time_quantizing(sharded, "int4") == pytest.approx(time_quantizing(alone, "int4") / 4)
    on_cpu = replace(alone, about={"backend": "gloo"})
    counted = [count_look_ahead_bytes(job) for job in (alone, sharded, on_cpu)]
    assert counted == pytest.approx([40, 10, 88], rel=0.01)


def test_vectors_are_not_quantized():
    assert set(measure_quantizer_costs(((8,),), 2, CPU, 0.01).values()) == {CompressionCost(1.0)}


def test_a_file_without_shapes_gets_estimates():
    measured = read_cluster_file(Path(__file__).parents[2] / "fixtures" / "cluster_without_shapes.json")
    one, four = (estimate_quantizer_cost(measured, code) for code in ("int1", "int4"))
    assert 1.5 < 32 * one.payload < 2
    assert one.before_seconds > four.before_seconds == measured.work.codings["int4"].before_seconds


def test_one_bit_is_advised_only_where_it_wins():
    assert advised(cluster(link="50mbit")) == "int1"
    assert advised(cluster(link="50mbit"), PRICES | {"allreduce+int1": 2}) == "int2"
    assert advised(cluster(link="1gbit"), dict.fromkeys(PRICES, 1.0)) == "int8"  # as averaging=auto does
    slow = dict.fromkeys(("int1", "int2"), CompressionCost(0.05, 2.0, 1.0))
    assert advised(cluster(link="50mbit", gradient_codings=slow)) == "int4"
    assert advised(cluster(link="50mbit", shapes=((8, 1024),) * 610)) == "int4"


@pytest.mark.parametrize("gpus", [1, 8])
def test_split_hides_its_second_message_until_the_link_is_full(gpus):
    def predict(link, **more):
        flags = {"params": "1B", "hosts": 2, "step_seconds": 4, "step_cv": 0, "accumulation": 16} | more
        job, _ = PlanSettings(
            link=link, workers_per_host=gpus, intra_link="pcie", **flags
        ).load_cluster_profile()
        planned = plan(job, topologies=["allreduce"])
        return planned, next(row.step_seconds for row in planned.rows if row.codec == "split")

    planned, seconds = predict("500mbit")  # 2 bits for each parameter and step
    assert planned.recommendation.codec == "split"
    assert seconds < 1.1 * predict("100gbit")[1]
    assert 11 < predict("100mbit")[1] < 14
    tight, _ = predict("500mbit", gpu_memory=21)
    assert tight.recommendation.codec != "split"


def test_one_bit_is_compared_by_default():
    compared = {row.codec for row in plan(cluster(link="20mbit"), topologies=["allreduce"]).rows}
    assert {"int2", "int1", "subbit(32)"} <= compared


def test_subbit_is_compared_on_request_and_pays_for_its_steps():
    asked = ["int1", "subbit(8)", "subbit"]
    planned = plan(cluster(link="5mbit"), topologies=["allreduce"], averagings=asked)
    one, more, fewest = map({row.codec: row for row in planned.rows}.get, asked)
    assert one.sent_bytes > more.sent_bytes > fewest.sent_bytes and planned.recommendation.codec == "subbit"
    assert more.steps_to_same_loss == fewest.steps_to_same_loss > 1


def test_what_cannot_send_one_bit_is_reported():
    planned = plan(cluster(hosts=1, each=4), topologies=["ring"], averagings=["int1"])
    assert set(planned.left_out) == {"ring + int1", "allreduce + int1"}
    with pytest.raises(SettingsError, match="gossip sends weights"):
        validate_steps_to_loss_ratios({"gossip+int1": 1.1})

"""Clusters that nobody measured."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest
import torch

from hf_decentral.errors import SettingsError
from hf_decentral.job.planner.assumed import (
    UNCERTAINTY,
    NominalClusterSpec,
    build_nominal_cluster_profile,
    count_workers_per_host,
    format_lognormal_spec,
    override_measurements,
)
from hf_decentral.job.planner.candidates import estimate_averaging_cost
from hf_decentral.job.planner.cluster import parse_distribution
from hf_decentral.job.planner.units import MODELS
from tests.job.planner.clusters import CODINGS, GPT2, cluster

FIGURES = NominalClusterSpec(GPT2, hosts=4, workers_per_host=4, link="25gbit", step_seconds=0.245)


def test_a_step_keeps_its_length():
    result = build_nominal_cluster_profile(FIGURES, "gpt2")
    step = result.cluster.distribution.mean + result.work.local_seconds
    assert step == pytest.approx(0.245)
    assert result.work.local_seconds == pytest.approx(7 * GPT2 / 600e9)
    assert result.work.combine_seconds == pytest.approx(3 * GPT2 / 600e9)
    assert result.workers == 16 and count_workers_per_host(result) == [4] * 4
    assert result.uncertainty == UNCERTAINTY
    assert (result.cluster.latency, result.cluster.inside_latency) == (30e-6, 5e-6)


def test_an_optimizer_takes_a_fifth_at_most():
    result = build_nominal_cluster_profile(replace(FIGURES, step_seconds=0.01))
    assert result.work.local_seconds == pytest.approx(0.002)


@pytest.mark.parametrize("cv", [0.0, 0.05, 0.5, 2.0])
def test_spread(cv):
    result = parse_distribution(format_lognormal_spec(0.2, cv))
    times = result.quantile((np.arange(200_000) + 0.5) / 200_000)
    assert result.mean == pytest.approx(0.2)
    assert times.std() == pytest.approx(0.2 * cv, rel=0.05, abs=1e-12)


@pytest.mark.parametrize(
    ("changes", "lacks"),
    [
        ({"parameter_bytes": None}, "--params"),
        ({"step_seconds": None}, "--step-seconds"),
        ({"link": None}, "--link"),
    ],
)
def test_missing_figures_are_named(changes, lacks):
    with pytest.raises(SettingsError, match=lacks):
        build_nominal_cluster_profile(replace(FIGURES, **changes))


def test_one_worker_needs_no_link():
    assert build_nominal_cluster_profile(NominalClusterSpec(GPT2, step_seconds=0.245)).workers == 1


@pytest.mark.parametrize("changes", [{"hosts": 0}, {"workers_per_host": -1}, {"hosts": 5000}])
def test_figures_out_of_range_are_refused(changes):
    with pytest.raises(SettingsError):
        build_nominal_cluster_profile(replace(FIGURES, **changes))


def test_without_overrides_the_measurement_is_unchanged():
    measured = cluster(hosts=2, each=2, codings=CODINGS)
    same, notes = override_measurements(measured, NominalClusterSpec())
    assert same == replace(measured, cluster=replace(measured.cluster, compute="constant(0.246)"))
    assert notes == []


def test_more_hosts_are_extrapolated_and_said_to_be():
    measured = cluster(hosts=2, each=2, slow={3: 2.0})
    more, notes = override_measurements(measured, NominalClusterSpec(hosts=8))
    assert more.workers == 16 and count_workers_per_host(more) == [2] * 8
    assert more.cluster.slow == {3: 2.0}
    assert "2 x 2 workers were measured" in notes[0] and "8 x 2 are extrapolated" in notes[0]
    assert more.uncertainty["link"] == UNCERTAINTY["link"]
    assert more.uncertainty["compute"] == measured.uncertainty["compute"]


def test_fewer_workers_lose_the_slow_one():
    less, notes = override_measurements(cluster(hosts=4, slow={3: 2.0}), NominalClusterSpec(hosts=2))
    assert less.cluster.slow == {}
    assert "[3]" in notes[1]


def test_links_that_were_not_measured_are_asked_for():
    with pytest.raises(SettingsError, match="--link"):
        override_measurements(cluster(hosts=1, each=4), NominalClusterSpec(hosts=2))
    with pytest.raises(SettingsError, match="--intra-link"):
        override_measurements(cluster(hosts=4), NominalClusterSpec(workers_per_host=2))
    more, _ = override_measurements(
        cluster(hosts=4), NominalClusterSpec(workers_per_host=2, intra_link="160gbit")
    )
    assert more.cluster.inside == "160gbit"


def test_uneven_hosts_need_a_full_layout():
    uneven = replace(cluster(hosts=3), cluster=replace(cluster(hosts=3).cluster, hosts=(0, 0, 1)))
    with pytest.raises(SettingsError, match="2,1"):
        override_measurements(uneven, NominalClusterSpec(hosts=4))
    assert override_measurements(uneven, NominalClusterSpec(hosts=4, workers_per_host=1))[0].workers == 4


def test_another_model_needs_its_step():
    measured = cluster(codings=CODINGS)
    with pytest.raises(SettingsError, match="--step-seconds"):
        override_measurements(measured, NominalClusterSpec(parameter_bytes=40e6))
    result, _ = override_measurements(measured, NominalClusterSpec(parameter_bytes=40e6, step_seconds=0.5))
    assert result.work.local_seconds == pytest.approx(2 * measured.work.local_seconds)
    assert result.work.codings["int8"].before_seconds == pytest.approx(2 * CODINGS["int8"].before_seconds)
    assert result.work.codings["int8"].payload == CODINGS["int8"].payload
    assert result.cluster.distribution.mean + result.work.local_seconds == pytest.approx(0.5)
    assert result.uncertainty["compute"] == UNCERTAINTY["compute"]


def test_another_dtype_drops_the_measured_codec_costs():
    """Eight bits are a quarter of float32 and half of bfloat16."""
    result, _ = override_measurements(
        cluster(codings=CODINGS), NominalClusterSpec(parameter_bytes=40e6, step_seconds=0.5, dtype="bfloat16")
    )
    coded = estimate_averaging_cost(result, "int8")
    assert coded is not None and coded.payload == pytest.approx(0.5, rel=0.05)
    assert result.about["dtype"] == "bfloat16" and not result.work.codings


def test_the_same_model_needs_none():
    result, _ = override_measurements(cluster(), NominalClusterSpec(parameter_bytes=20.1e6))
    assert result.work.parameter_bytes == 20e6


def test_another_spread_keeps_the_mean():
    result, _ = override_measurements(cluster(compute="lognormal(0.2, 0.1)"), NominalClusterSpec(step_cv=0.5))
    assert result.cluster.distribution.mean == pytest.approx(0.2 * math.exp(0.005))
    constant, _ = override_measurements(
        cluster(compute="lognormal(0.2, 0.1)"), NominalClusterSpec(step_cv=0.0)
    )
    assert constant.cluster.distribution.kind == "constant"


def test_a_link_that_was_never_measured_has_a_usual_latency():
    """What measures one host writes a latency of 0 between hosts, and the same the other way round."""
    one = cluster(hosts=1, each=4, link="none", latency=0.0)
    more, _ = override_measurements(one, NominalClusterSpec(hosts=4, link="25gbit"))
    assert more.cluster.latency == 30e-6 and more.cluster.inside_latency == one.cluster.inside_latency
    assert (
        override_measurements(one, NominalClusterSpec(hosts=4, link="25gbit", latency=0.0))[0].cluster.latency
        == 0
    )
    apart = cluster(hosts=4, inside="none", inside_latency=0.0)
    assert (
        override_measurements(apart, NominalClusterSpec(workers_per_host=2, intra_link="160gbit"))[
            0
        ].cluster.inside_latency
        == 5e-6
    )


def test_links_and_latency_are_replaced():
    result, notes = override_measurements(
        cluster(), NominalClusterSpec(link="10gbit", latency=1e-3, slow={0: 3.0})
    )
    assert (result.cluster.link, result.cluster.latency, result.cluster.slow) == ("10gbit", 1e-3, {0: 3.0})
    assert notes == []


def count(make) -> int:
    with torch.device("meta"):
        return sum(p.numel() for p in make().parameters() if p.requires_grad)


@pytest.mark.parametrize(
    ("name", "layers", "width", "heads"),
    [
        ("gpt2-small", 12, 768, 12),
        ("gpt2-medium", 24, 1024, 16),
        ("gpt2-large", 36, 1280, 20),
        ("gpt2-xl", 48, 1600, 25),
    ],
)
def test_gpt2(name, layers, width, heads):
    from transformers import GPT2Config, GPT2LMHeadModel

    assert (
        count(lambda: GPT2LMHeadModel(GPT2Config(n_layer=layers, n_embd=width, n_head=heads))) == MODELS[name]
    )


def test_llama_and_resnet():
    from transformers import LlamaConfig, LlamaForCausalLM, ResNetConfig, ResNetForImageClassification

    assert count(lambda: LlamaForCausalLM(LlamaConfig(tie_word_embeddings=False))) == MODELS["llama-2-7b"]
    three = LlamaConfig(
        vocab_size=128256, intermediate_size=14336, num_key_value_heads=8, tie_word_embeddings=False
    )
    assert count(lambda: LlamaForCausalLM(three)) == MODELS["llama-3-8b"]
    assert count(lambda: ResNetForImageClassification(ResNetConfig(num_labels=1000))) == MODELS["resnet-50"]


def test_bert_and_t5():
    from transformers import BertConfig, BertModel, T5Config, T5ForConditionalGeneration

    large = BertConfig(hidden_size=1024, num_hidden_layers=24, num_attention_heads=16, intermediate_size=4096)
    base = T5Config(d_model=768, d_ff=3072, num_layers=12, num_heads=12)
    assert count(lambda: BertModel(BertConfig())) == MODELS["bert-base"]
    assert count(lambda: BertModel(large)) == MODELS["bert-large"]
    assert count(lambda: T5ForConditionalGeneration(T5Config())) == MODELS["t5-small"]
    assert count(lambda: T5ForConditionalGeneration(base)) == MODELS["t5-base"]

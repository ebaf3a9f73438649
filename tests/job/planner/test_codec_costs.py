"""What a worker does with what arrives, timed on a few buckets."""

from __future__ import annotations

import pytest
import torch

from hf_decentral.job.planner.candidates import run_trial_exchange
from hf_decentral.job.planner.codec_costs import METHODS, measure_codec_costs


def test_every_method_is_timed_and_its_payload_is_that_of_its_codec():
    calls = []
    result = measure_codec_costs(2_000_000, torch.device("cpu"), seconds=0.3, barrier=lambda: calls.append(1))
    assert result.combine_seconds > 0 and len(calls) == 1 + len(METHODS)
    assert list(result.codings) == list(METHODS)
    assert [round(coding.payload, 2) for coding in result.codings.values()] == [0.5, 0.5, 0.26, 0.13]
    assert all(coding.before_seconds > 0 and coding.after_seconds > 0 for coding in result.codings.values())


def test_times_grow_with_the_parameters_beyond_what_is_timed():
    small, large = (
        measure_codec_costs(size, torch.device("cpu"), [], 0.2) for size in (4_000_000, 400_000_000)
    )
    assert large.combine_seconds > 20 * small.combine_seconds and not small.codings


def test_a_handful_of_parameters():
    result = measure_codec_costs(12, torch.device("cpu"), seconds=0.05)
    assert all(coding.payload > 0 for coding in result.codings.values())


def test_half_precision_raises_the_payload_share():
    """As the planner counts them where they were not measured."""
    result = measure_codec_costs(2_000_000, torch.device("cpu"), seconds=0.2, dtype=torch.bfloat16)
    for name, coding in result.codings.items():
        assert coding.payload == pytest.approx(run_trial_exchange(name, torch.bfloat16).share, rel=0.01), name

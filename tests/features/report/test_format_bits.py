"""The startup message has a format's real bits, and the report its step ratio."""

import pytest

from hf_decentral.features.report.format_bits import FormatBits
from hf_decentral.features.report.gain import Gain, describe_bound
from hf_decentral.job.planner.step_ratios import (
    Training,
    estimate_format_ratio,
)


def adapter(rank):
    return FormatBits({"lora_A.weight": (rank, 4096), "lora_B.weight": (4096, rank)}, 2)


FULL = FormatBits({"a": (1024, 4096), "b": (4096, 1024)}, 2)


@pytest.mark.parametrize(
    ("model", "averaging", "words"),
    [
        (adapter(16), "int4", "this model takes 5.01 bits a parameter."),
        (adapter(16), "subbit", "this model takes 0.64 bits a parameter."),
        (FULL, "subbit", "bits a parameter until it has chosen."),
    ],
)
def test_the_start_line_has_the_bits(model, averaging, words):
    assert model.describe(averaging).endswith(words)


def test_both_messages_of_split_count():
    assert 1 < FULL.count_bits("split") - FULL.count_bits("subbit(32)") < 1.15
    assert adapter(16).count_bits("split") == 2 * adapter(16).count_bits("subbit")


def test_the_gain_counts_an_adapters_further_steps():
    assert adapter(8).get_step_ratio("subbit") > adapter(16).get_step_ratio("subbit") > 1
    assert adapter(16).get_step_ratio("int4") == 1
    assert FULL.get_step_ratio("subbit") == estimate_format_ratio(Training(), "subbit") > 1
    gain = Gain(5.0, 10.0, step_ratio=1.25)
    assert describe_bound(gain, "DDP") == "at least 1.6 times as fast as DDP to the same loss"

"""The memory that a ZeRO job is expected to take."""

import pytest
from torch import nn

from hf_decentral.errors import LaunchError
from hf_decentral.features.sharded.deepspeed.backend import OFFLOAD_LINE, compute_footprint
from hf_decentral.features.sharded.node_memory import Capacity, check_model_fits_node
from tests.streamed import record_warnings


def check(billions, **zero):
    """Return the warnings for AccumAdam in bf16 on eight GPUs of 64 GB."""
    model = nn.Linear(10**9, billions, bias=False, device="meta")
    footprint = compute_footprint(model, {"zero_optimization": zero, "bf16": {"enabled": True}}, copies=3)
    with record_warnings() as warnings:
        check_model_fits_node(footprint, 8, Capacity(64 * 10**9, 10**12), lambda value: [value], OFFLOAD_LINE)
    return " ".join(warnings)


def test_the_stage_and_offloading_decide_what_fits():
    assert "86.0 GB on each" in check(32, stage=3) and OFFLOAD_LINE in check(32, stage=3)
    assert "80.6 GB on each" in check(32, stage=3, sub_group_size=1e8)
    assert "86.0 GB on each" in check(32, stage=3, sub_group_size="auto")
    assert "160.0 GB on each" in check(32, stage=2)
    assert not check(32, stage=3, offload_optimizer={"device": "cpu"}) and not check(8, stage=1)
    with pytest.raises(LaunchError, match=r"weights alone need 140\.0 GB"):
        check(70, stage=2)

"""Steps to the same loss: which number counts, and what is refused."""

from __future__ import annotations

from pathlib import Path

import pytest

from hf_decentral.errors import SettingsError
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.prices import (
    read_steps_to_loss_ratios,
    validate_steps_to_loss_ratios,
)
from tests.job.planner.clusters import cluster


def test_the_most_specific_name_counts():
    own = {
        "gossip": 1.1,
        "gossip+int8": 1.2,
        "aer": 1.3,
        "aer+int4": 1.4,
        "every(8,ring)": 1.5,
        "allreduce": 1.01,
    }
    expected = {
        ("ring", "plain"): 1.1,
        ("ring", "int8"): 1.2,
        ("aer", "int8"): 1.3,
        ("aer", "int4"): 1.4,
        ("every(8, ring)", "int4"): 1.5,
        ("every(4, ring)", "int4"): 1.1,
        ("allreduce", "int4"): 1.01,
        ("allreduce", "plain"): 1.0,
    }
    job = Job.from_profile(cluster(), given_ratios=validate_steps_to_loss_ratios(own))
    assert {row: job.estimate_step_ratio(*row) for row in expected} == expected


def test_without_own_numbers_those_that_were_measured_count():
    usual = {
        row: Job.from_profile(cluster()).estimate_step_ratio(*row)
        for row in (("allreduce", "int4"), ("aer", "int4"), ("every(4, aer)", "bf16"))
    }
    assert list(usual.values()) == [1.0, 1.3, 1.4]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{"gosip": 1.1}', "Did you mean 'gossip'"),
        ("aer+int9: 1.1", "Did you mean 'int"),
        ("every(4, rign): 1.1", "Did you mean 'ring'"),
        ("gossip: 0", r"gossip\W+0"),
        ("gossip: many", r"gossip\W+many"),
        ("- gossip", "prices.yaml"),
        ("{", "prices.yaml"),
    ],
)
def test_invalid_step_ratios_are_refused(text: str, message: str, tmp_path: Path):
    path = tmp_path / "prices.yaml"
    path.write_text(text)
    with pytest.raises(SettingsError, match=message) as error:
        read_steps_to_loss_ratios(path)
    assert len(str(error.value).splitlines()) == 3


def test_a_file_that_is_not_there(tmp_path: Path):
    with pytest.raises(SettingsError, match="none.json"):
        read_steps_to_loss_ratios(tmp_path / "none.json")

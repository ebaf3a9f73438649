"""Training, ``launch`` and ``plan`` read fixed speeds alike."""

from types import SimpleNamespace

import pytest

from hf_decentral.errors import SettingsError
from hf_decentral.job.config.speeds import assign_speeds_to_workers, parse_speeds
from hf_decentral.job.config.values import parse_batch_balance_setting
from hf_decentral.launch.cluster.checks import find_balance_flag_errors


@pytest.mark.parametrize("parse", [parse_batch_balance_setting, parse_speeds])
@pytest.mark.parametrize("text", ["3,0", "3,nan", "inf", "3,", "fast", "1e300,1e-300", "2000000,1"])
def test_speeds_out_of_range_are_refused(parse, text):
    with pytest.raises(SettingsError, match=text):
        parse("balance", text)


def test_speeds_are_given_for_workers_or_for_hosts():
    assert assign_speeds_to_workers("balance", [3, 1], [5, 2, 5], "") == [1, 3, 1]
    assert assign_speeds_to_workers("balance", [3, 2, 1], [5, 2, 5], "") == [3, 2, 1]


def test_one_speed_for_two_machines_is_refused_before_the_scripts_start():
    machine = SimpleNamespace(processes=2)
    assert not list(find_balance_flag_errors("7", [machine]))
    (error,) = find_balance_flag_errors("7", [machine] * 2)
    assert isinstance(error, SettingsError) and "7" in str(error)

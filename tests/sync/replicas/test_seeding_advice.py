"""A long transfer of an unseeded adapter is announced with its cure."""

import pytest

from hf_decentral.sync.replicas.initial_weights import warn_if_adapter_is_unseeded
from hf_decentral.utils.launched import VARIABLE, LaunchInfo


@pytest.mark.parametrize(
    ("rate", "names", "is_advised"),
    [
        (2e7, ["q.lora_A.default.weight"], True),
        (1e9, ["q.lora_A.default.weight"], False),
        (0, ["q.lora_A.default.weight"], False),
        (2e7, ["q.lora_A.default.weight", "q.base_layer.weight"], False),
    ],
)
def test_only_an_adapter_on_a_slow_link_gets_the_advice(monkeypatch, caplog, rate, names, is_advised):
    monkeypatch.setenv(VARIABLE, LaunchInfo(link=rate).to_environment()[VARIABLE])
    warn_if_adapter_is_unseeded(names, 80_000_000)
    assert ("about 32 s" in caplog.text and "set_seed()" in caplog.text) if is_advised else not caplog.text

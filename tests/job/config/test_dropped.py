"""A setting that the run does not use is named in a warning."""

import pytest

from hf_decentral.job.config.sources import default_to_all_reduce, resolve_settings
from hf_decentral.utils.log import warn_once

ALL_REDUCE = {"topology": "allreduce"}


@pytest.mark.parametrize(
    ("explicit", "weaker", "dropped", "result"),
    [
        (ALL_REDUCE, {"topology": "aer", "averaging": "int8"}, "averaging=int8", "plain"),
        (ALL_REDUCE, {"averaging": "top_k"}, "averaging=top_k", "plain"),
        (ALL_REDUCE | {"delay": 3}, {}, "delay=3", None),
        ({"averaging": "int1"}, {"order": "atc"}, "order=atc", "awc"),
        ({}, {"delay": "3"}, "delay=3", None),
        ({"algorithm": "diloco"}, {"averaging": "int4"}, "averaging=int4", "diloco"),
        ({"topology": "ring"}, {"cluster": "c.json"}, "cluster=c.json", None),
        ({"hosts": "1,3"}, {"workers_per_host": "2"}, "workers_per_host=2", None),
    ],
)
def test_it_warns_and_leaves_the_start_line(caplog, explicit, weaker, dropped, result):
    warn_once.cache_clear()
    environment = {f"DECENTRAL_{name.upper()}": value for name, value in weaker.items()}
    settings = default_to_all_reduce(resolve_settings(explicit, environment))
    assert getattr(settings, dropped.partition("=")[0]) == result
    assert caplog.text.count(dropped) == 1 and dropped not in settings.describe()


def test_gossip_before_all_reduce_keeps_its_settings(caplog):
    assert resolve_settings({"topology": "then(ring, 5, allreduce)", "order": "atc"}, {}).order == "atc"
    assert not caplog.text

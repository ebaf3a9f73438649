"""A run compiles its quantizers only if that saves more time than it takes."""

from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch

from hf_decentral.sync.allreduce.low_bit_rule import RunConditions
from hf_decentral.sync.allreduce.mean import HostMean
from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.transport.collectives import WorkerPosition


@pytest.mark.parametrize(
    ("averaging", "parameters", "steps", "compiles"),
    [
        ("int4", 100e6, 100, True),
        ("int4", 100e6, 99, False),
        ("int4", 100e6, 0, True),  # an unknown length
        ("int4", 30e6, 10**6, False),
        ("split", 100e6, 100, True),
        ("int1", 100e6, 10**6, False),
        ("auto", 100e6, 10**6, False),  # not before it has chosen
    ],
)
def test_on_a_cpu(averaging, parameters, steps, compiles):
    mean = HostMean(averaging, SimpleNamespace(position=WorkerPosition(0, 2)), in_order=True)
    mean.get_conditions = lambda: RunConditions(planned_steps=steps)
    with patch.object(QuantizedReducer, "compile_quantizers") as compile_quantizers:  # which takes a minute
        mean.plan({"weight": (64, 64)}, torch.device("cpu"), int(parameters))
    assert compile_quantizers.called == compiles

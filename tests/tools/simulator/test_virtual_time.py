"""How long steps take in the simulator: computing 1 s, a message 0.5 s whatever its size, 4 workers."""

from __future__ import annotations

import pytest

from hf_decentral.job.planner import Cluster
from hf_decentral.tools.simulator import simulate

STEPS = 16
MEAN = 4 * 0.5  # of all workers, on a tree


@pytest.mark.parametrize(
    ("algorithm", "added"),
    [
        ("dadam", 0),  # hides behind the computing
        ("dpsgd", 0.5 * STEPS),  # waits for one message of each neighbour at once
        ("dc_s3gd", (MEAN - 1) * STEPS),  # the mean of all is longer than the computing that hides it
        ("scalecom", (0.5 + MEAN) * STEPS),  # the leader's places, then the mean
        ("powergossip", 2 * 2 * 0.5 * STEPS),  # two messages with each neighbour in turn
        ("local_sgd", MEAN * STEPS / 4),
        ("streaming_diloco", (MEAN - 1) * STEPS / 4),  # hides behind one step after it
        ("oldsgd", 0),  # hides behind four steps
    ],
)
def test_what_a_step_waits_for(algorithm: str, added: float):
    cluster = Cluster("1", link="none", latency=0.5)
    run = simulate("logistic", algorithm, "ring", workers=4, steps=STEPS, record=STEPS, cluster=cluster)
    assert run.points[-1].seconds == pytest.approx(STEPS + added, abs=1.0)

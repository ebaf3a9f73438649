"""The settings of a launch file reach the workers that pdsh starts."""

import pytest

from tests.features.sharded.deepspeed.launches import launch_with_accelerate

pytestmark = pytest.mark.processes


def test_an_unmodified_loop_gossips_under_the_default_launcher(root, tmp_path):
    output = launch_with_accelerate(tmp_path, root / "model", "loop", stage=3)
    assert "2 workers of 2 processes on 2 machines gossip on complete" in output
    assert "Optimizer: AccumAdamW" in output

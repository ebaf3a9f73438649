"""One fault takes one repair, since the optimizers' states are repaired with the weights."""

import pytest
import torch

from tests.plugin.skipped_steps import skip_steps
from tests.processes import run


class CustomAdam(torch.optim.Adam):
    pass


def repair_each_optimizer(rank):
    from bitsandbytes.optim import AdamW8bit

    known = [
        (torch.optim.AdamW,),
        (torch.optim.AdamW, torch.bfloat16),
        (AdamW8bit,),
        (torch.optim.Adafactor,),
    ]
    left = [(CustomAdam,), (torch.optim.AdamW, torch.float32, range(10))]  # the last has no state yet
    return [skip_steps(rank, *case) for case in known + left]


@pytest.mark.processes
def test_a_repair_lasts_or_says_that_it_may_not():
    results, _ = run(2, repair_each_optimizer)
    assert [is_equal for is_equal, _ in results] == [True] * 4 + [False] * 2
    for is_equal, (warning,) in results:
        assert ("may still differ, so this can recur" in warning) != is_equal

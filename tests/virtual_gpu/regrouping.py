"""Regroup samples on two virtual GPUs. Without accumulation, that needs memory for a second pass."""

import sys
from functools import partial

from tests.features.balance.lengths.scripts import Script, assert_same_run, make_texts, train
from tests.virtual_gpu.install import CARD


def shares_tokens(accumulation: int) -> bool:
    """Compare a run with DDP's, and return whether its last step was shared by tokens."""
    arguments = {"use_cpu": False, "max_steps": 6, "gradient_accumulation_steps": accumulation}
    script = Script(data=partial(make_texts, 48), arguments=arguments)
    expected = train(script.make_trainer(sys.argv[1]))
    trainer = script.make_trainer(sys.argv[1], {"topology": "allreduce", "balance": "speed"})
    assert_same_run(train(trainer), expected)
    return trainer.plugin.handler.state.shares.by_tokens


if __name__ == "__main__":
    assert shares_tokens(accumulation=1)
    CARD.total_memory = 1
    assert not shares_tokens(accumulation=1)
    assert shares_tokens(accumulation=2)

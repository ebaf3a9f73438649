"""TRL's trainers under ``method=auto``."""

from unittest.mock import patch

import pytest
import torch

from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.trainer.trainers import DecentralizedTrainerMixin
from tests.features.auto.links import measured_link
from tests.features.trl.trainers import make_trainer
from tests.processes import run
from tests.trainer import runs

OPTIONS = {"max_steps": 9, "optim": "adamw_torch", "learning_rate": 3e-3, "gradient_accumulation_steps": 1}


def train(folder, name, sending_steps):
    with measured_link(sending_steps), patch.dict("os.environ", DECENTRAL_METHOD="auto"):
        trainer = make_trainer(folder, name, mixin=DecentralizedTrainerMixin, averaging="auto", **OPTIONS)
        trainer.train()
    return trainer


def compare(rank, folder, name):
    stock = make_trainer(folder, name, **OPTIONS)
    start = runs.weights(stock.model)
    stock.train()
    fast = train(folder, name, 0.001)
    assert torch.equal(runs.weights(fast.model), runs.weights(stock.model))

    slow = train(folder, name, 300)
    assert is_stream(slow.plugin.averaging), slow.plugin.handler.state.choice
    changes = [runs.weights(trainer.model) - start for trainer in (stock, slow)]
    assert torch.cosine_similarity(*changes, dim=0) > 0.95
    return runs.weights(slow.model)


@pytest.mark.processes
@pytest.mark.ci_cells("SFT")
@pytest.mark.parametrize("name", ["SFT", "DPO", "Reward", "KTO", "GRPO"])
def test_a_fast_link_gives_the_stock_weights_and_a_slow_one_the_stream(tmp_path, name):
    first, second = run(2, compare, str(tmp_path), name)
    assert torch.equal(first, second)

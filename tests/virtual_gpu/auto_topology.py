"""Check on two virtual GPUs that ``topology="auto"`` takes only gossip for which they have the memory."""

from unittest.mock import patch

import torch
from accelerate import Accelerator

from hf_decentral import DecentralizedPlugin
from hf_decentral.features.auto.first_steps import TRIAL_STEPS
from tests.features.auto.links import STEP_SECONDS, long_steps
from tests.streamed import launched
from tests.virtual_gpu.install import CARD

WIDTH = 256


@long_steps()
def choose(bits):
    with launched(bits * WIDTH**2 / STEP_SECONDS):
        accelerator, model = Accelerator(), torch.nn.Linear(WIDTH, WIDTH)
        plugin = DecentralizedPlugin("auto", hosts="1,1").attach(accelerator)
        model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01))
        random_state = torch.cuda.get_rng_state()
        for _ in range(TRIAL_STEPS + 3):
            accelerator.backward(model(torch.ones(2, WIDTH, device=accelerator.device)).square().mean())
            optimizer.step()
            optimizer.zero_grad()
    assert torch.equal(torch.cuda.get_rng_state(), random_state)
    plugin.average_parameters()
    return plugin.averaging.partition("(")[0]


if __name__ == "__main__":
    assert [choose(bits) for bits in (100, 10, 1)] == ["plain", "bf16", "stream"]
    with patch("torch.cuda.mem_get_info", lambda device: (0, 0)):  # the card is full
        assert choose(100) == "stream"
    with patch("torch.cuda.max_memory_allocated", lambda device=None: 0.95 * CARD.total_memory):
        assert choose(100) == "stream"  # plain gossip would fit, but leave no margin

"""An optimizer without step hooks of its own, as DeepSpeed's are, can be prepared."""

import torch

from hf_decentral.sync.handlers.all_reduce import AllReduceHandler
from hf_decentral.sync.handlers.config import SyncConfig


class Wrapper:
    """Like DeepSpeed's ZeRO optimizers, it is no ``torch.optim.Optimizer``, and steps one that it holds."""

    def __init__(self, optimizer):
        self.optimizer, self.param_groups, self.step = optimizer, optimizer.param_groups, optimizer.step


def test_the_hooks_of_a_wrapper_go_to_the_inner_optimizer():
    model, handler = torch.nn.Linear(2, 1), AllReduceHandler(SyncConfig(workers=2))
    inner = torch.optim.SGD(model.parameters())
    handler.prepare_optimizer(wrapper := Wrapper(inner), [model])
    model(torch.ones(2)).backward()
    wrapper.step()
    assert (handler.optimizers, handler.traffic.sent_bytes) == ([wrapper], 12)
    handler.close()
    assert not inner._optimizer_step_pre_hooks and not inner._optimizer_step_post_hooks

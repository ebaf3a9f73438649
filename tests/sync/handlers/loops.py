"""An Accelerate loop for each handler."""

from contextlib import ExitStack
from itertools import count

import torch
from torch import nn

from hf_decentral import DecentralizedPlugin
from hf_decentral.features.elastic.lighthouse import serve_lighthouse
from hf_decentral.sync.transport import messages
from tests.plugin.loops import accelerator
from tests.trainer.runs import weights

CODE, SWITCH = "int1", "then(ring, 2, allreduce)"
HANDLERS = {
    "gossip": {"topology": "ring", "averaging": "plain"},
    "allreduce": {"topology": "allreduce", "averaging": "plain"},
    "bf16": {"topology": "allreduce", "averaging": "bf16"},
    "quantized": {"topology": "allreduce", "averaging": CODE},
    "switch": {"topology": SWITCH, "averaging": CODE},
}


class Loop:
    """An Accelerate loop with a loss scale, on matrices large enough to have residuals."""

    def __new__(cls, how, optimizers=1):
        return super().__new__(ElasticLoop if "slot" in how else cls)

    def __init__(self, how, optimizers=1):
        self.accelerator = accelerator()
        self.accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
        self.rank = how.get("slot", self.accelerator.process_index)
        self.plugin = DecentralizedPlugin(**how, **self.cluster(), comm_timeout=60).attach(self.accelerator)
        self.prepare(optimizers)

    def cluster(self):
        return {"hosts": "1,1"}

    def steps(self, steps):
        return steps

    def gather(self, value):
        return self.plugin.gather(value)

    def prepare(self, optimizers=1, buffer=None):
        net = nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 32))
        net.register_buffer("buffer", buffer)
        own = [torch.optim.Adam(part.parameters(), 0.01) for part in ([net] if optimizers == 1 else net)]
        self.model, *self.optimizers = self.accelerator.prepare(net, *own)

    def train(self, steps, overflows=()):
        """Optimizer k steps in every k-th step; worker 1 overflows in the given ones."""
        rank = self.rank
        for step in self.steps(steps):
            x = torch.randn(4, 32, generator=torch.Generator().manual_seed(2 * step + rank))
            factor = torch.inf if rank == 1 and step in overflows else 1.0
            self.accelerator.backward(factor * (self.model(x) - x).square().mean())
            for every, optimizer in enumerate(self.optimizers, 1):
                if (step + 1) % every == 0:
                    optimizer.step()
                    optimizer.zero_grad()
        return weights(self.model)

    def replicas_are_equal(self):
        return torch.equal(*self.gather(weights(self.model)))


class ElasticLoop(Loop):
    """The same loop on two hosts that meet at a lighthouse of their own."""

    store, previous, keys = None, ExitStack(), count()

    def cluster(self):
        self.gather(None)  # both hosts are done with the previous loop
        self.previous.close()
        own = (
            None
            if self.rank
            else self.previous.enter_context(serve_lighthouse("127.0.0.1:0", heartbeat_timeout=8))
        )
        self.previous.callback(lambda: self.plugin.handler.close())
        return {"lighthouse": self.gather(own)[0], "slots": 2}

    def steps(self, steps):
        if not self.plugin.handler.joined:
            self._run = self.plugin.steps(1000, start=steps[0])
        return (step for step, _ in zip(steps, self._run, strict=False))

    def gather(self, value):
        key = next(self.keys)
        self.store.set(f"{key} of {self.rank}", messages.encode(value))
        return [messages.decode(self.store.get(f"{key} of {rank}")) for rank in range(2)]

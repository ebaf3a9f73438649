"""Data-parallel training on slow networks, with gradient compression or gossip, for Accelerate and PyTorch.

    from hf_decentral import AccumAdamW, decentralize, gossip

    optimizer = decentralize(AccumAdamW(model.parameters(), lr=1e-3), topology="aer", model=model)
    ...                                        # your training loop
    with gossip(optimizer).averaged(model):    # the mean of all workers
        evaluate(model)

Names are imported when they are first used, so that ``import hf_decentral`` is quick.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from hf_decentral._former import install
from hf_decentral.utils.lazy import make_lazy_getattr

if TYPE_CHECKING:
    from hf_decentral import topology
    from hf_decentral.errors import DecentralizedError
    from hf_decentral.job.planner import plan
    from hf_decentral.optimizers.accum_adam import AccumAdam, AccumAdamW
    from hf_decentral.plugin.plugin import DecentralizedPlugin
    from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
    from hf_decentral.sync.gossip import averaging, decentralize, gossip
    from hf_decentral.tools.simulator import simulate
    from hf_decentral.trainer import (
        DecentralizedSeq2SeqTrainer,
        DecentralizedSeq2SeqTrainingArguments,
        DecentralizedTrainer,
        DecentralizedTrainingArguments,
    )

    CodedAllReduce = QuantizedAllReduce

# pyproject.toml reads this. The metadata of an editable install keeps the number of its installation.
__version__ = "0.7.0"

__all__ = [
    "AccumAdam",
    "AccumAdamW",
    "CodedAllReduce",
    "DecentralizedError",
    "DecentralizedPlugin",
    "DecentralizedSeq2SeqTrainer",
    "DecentralizedSeq2SeqTrainingArguments",
    "DecentralizedTrainer",
    "DecentralizedTrainingArguments",
    "QuantizedAllReduce",
    "averaging",
    "decentralize",
    "gossip",
    "plan",
    "simulate",
    "topology",
]

__getattr__ = make_lazy_getattr(
    __name__,
    {
        "AccumAdam": "optimizers.accum_adam",
        "AccumAdamW": "optimizers.accum_adam",
        "CodedAllReduce": "sync.allreduce.hooks",  # the released name of the next
        "QuantizedAllReduce": "sync.allreduce.hooks",
        "DecentralizedError": "errors",
        "DecentralizedPlugin": "plugin.plugin",
        "DecentralizedSeq2SeqTrainer": "trainer",
        "DecentralizedSeq2SeqTrainingArguments": "trainer",
        "DecentralizedTrainer": "trainer",
        "DecentralizedTrainingArguments": "trainer",
        "averaging": "sync.gossip",
        "decentralize": "sync.gossip",
        "gossip": "sync.gossip",
        "plan": "job.planner",
        "simulate": "tools.simulator",
        "topology": "",
    },
)

install()

# At import, because a script creates its process group before it calls anything of this package.
if "WORLD_SIZE" in os.environ:
    from hf_decentral.utils import nccl_errors, network

    network.configure_socket_ifname()
    nccl_errors.configure_nccl_error_handling()
    # Read when CUDA starts. With its default of 8 queues, backward may share one with a stream that waits.
    os.environ.setdefault("CUDA_DEVICE_MAX_CONNECTIONS", "32")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})

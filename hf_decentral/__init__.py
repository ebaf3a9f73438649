"""Data-parallel training on slow networks, with gradient compression or gossip, for Accelerate and PyTorch.

1. Launch an unchanged Accelerate or Trainer script with a decentralized config file::

    accelerate launch --config_file accelerate_configs/decentralized_aer.yaml train.py

   Or attach the plugin in your own loop::

    from accelerate import Accelerator
    from hf_decentral import DecentralizedPlugin

    accelerator = Accelerator()
    plugin = DecentralizedPlugin(topology="aer").attach(accelerator)
    optimizer = plugin.optimizer(model, "accumadamw", lr=1e-3)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    for batch in loader:
        accelerator.backward(model(**batch).loss)
        optimizer.step()
        optimizer.zero_grad()
    accelerator.save_model(model, "out/model")  # saves the mean of all workers

2. Switch a Trainer script to AccumAdam, which is Adam adapted to gossip::

    accelerate launch train.py --optim accumadam

   Or use the subclass::

    from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments

    args = DecentralizedTrainingArguments("out", optim="accumadam", topology="aer")
    trainer = DecentralizedTrainer(model, args, train_dataset=dataset)
    trainer.train()
    trainer.save_model("out/model")

3. Reproduce the GPT-2 comparison of "From Promise to Practice", here at a size for two CPU cores::

    hf-decentral reproduce gpt2 --size quick

Names are imported when they are first used, so that ``import hf_decentral`` is quick.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from hf_decentral.utils.lazy import make_lazy_getattr

if TYPE_CHECKING:
    from hf_decentral import topology
    from hf_decentral.errors import DecentralizedError
    from hf_decentral.job.planner import plan
    from hf_decentral.optimizers.accum_adam import AccumAdam, AccumAdamW
    from hf_decentral.plugin.plugin import DecentralizedPlugin
    from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
    from hf_decentral.sync.gossip import averaging, decentralize, gossip
    from hf_decentral.sync.gossip.reads.patches import use_local_weights
    from hf_decentral.tools.simulator import simulate
    from hf_decentral.trainer import (
        DecentralizedSeq2SeqTrainer,
        DecentralizedSeq2SeqTrainingArguments,
        DecentralizedTrainer,
        DecentralizedTrainingArguments,
    )

# pyproject.toml reads this. An editable install's metadata would keep the version that was installed.
__version__ = "0.10.0"

__all__ = [
    "AccumAdam",
    "AccumAdamW",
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
    "use_local_weights",
]

__getattr__ = make_lazy_getattr(
    __name__,
    {
        "AccumAdam": "optimizers.accum_adam",
        "AccumAdamW": "optimizers.accum_adam",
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
        "use_local_weights": "sync.gossip.reads.patches",
    },
)

# NCCL is configured at import, since a script creates its process group before it calls this package.
if "WORLD_SIZE" in os.environ:
    from hf_decentral.utils import nccl_errors, network

    network.configure_socket_ifname()
    nccl_errors.configure_nccl_error_handling()
    # CUDA reads this at startup. With its default of 8 queues, backward may be stuck behind a waiting stream.
    os.environ.setdefault("CUDA_DEVICE_MAX_CONNECTIONS", "32")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})

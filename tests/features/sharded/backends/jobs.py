"""One small Trainer job on two nodes, under each library."""

from contextlib import contextmanager

from hf_decentral.sync.replicas.parameters import find_fsdp_modules, is_dtensor, reshard_fsdp_modules
from tests.features.sharded.deepspeed import runs
from tests.features.sharded.fsdp import jobs as fsdp_jobs

UNSHARDED = "unsharded"  # a worker in each process
STOCK = {"topology": "allreduce", "optim": "adamw_torch", "gossip_between": None}
# The version of FSDP, and the Trainer's options.
LIBRARIES = {
    UNSHARDED: (0, {"stage": 0}),
    "DDP": (0, {"stage": 0, "gossip_between": "nodes"}),
    "FSDP1": (1, {"stage": 0}),
    "FSDP2": (2, {"stage": 0}),
    "ZeRO-2": (0, {"stage": 2}),
    "ZeRO-3": (0, {"stage": 3}),
}


@contextmanager
def open_trainer(folder, library, variables=None, **options):
    version, defaults = LIBRARIES[library]
    with fsdp_jobs.launch(version, **variables or {}):
        yield runs.make_trainer(folder, **defaults | {"gradient_accumulation_steps": 1} | options)


def read_weights(model):
    reshard_fsdp_modules(find_fsdp_modules(model))
    return {name: p.full_tensor() if is_dtensor(p) else p for name, p in runs.read_weights(model).items()}


def train(folder, library, checkpoint=None, **options):
    with open_trainer(folder, library, **options) as trainer:
        trainer.train(checkpoint and str(checkpoint))
        return read_weights(trainer.model)

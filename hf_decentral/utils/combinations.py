"""Which features do not work together, and why. The errors, the warnings and the manual's matrix read it."""

from __future__ import annotations

from typing import NamedTuple

from hf_decentral.errors import CheckpointError, DataError, DecentralizedError, LaunchError, SettingsError
from hf_decentral.utils.files import get_docs_page_path


class Conflict(NamedTuple):
    """Why two features do not work together; for a refusal, also what to do and the error's class."""

    reason: str
    advice: str = "leave one of them out"
    error: type[DecentralizedError] = SettingsError


ELASTIC = "--elastic"
GOSSIP = "gossip"
FSDP2 = "FSDP2"
NOT_STOCK = "gossip or compression"
BALANCE = "balance"
SAME_BATCH = "--same-batch"
BETWEEN_NODES = "gossip_between=nodes"
BETWEEN_GPUS = "gossip_between=gpus"
ZERO = "ZeRO"
SAVE_ON_LOSS = "save on failure"
_DIVIDE = "and divide gradient_accumulation_steps or the batch size by the number of workers"
_USE_STOCK = "leave it to Accelerate: topology='allreduce', plain averaging, no look_ahead"

REFUSED = {
    ELASTIC: {
        "sharding": Conflict("one process exchanges a machine's whole model"),
        "a loop that counts its own steps": Conflict(
            "a machine that joins must continue at the step of the others",
            "attach DecentralizedPlugin and loop over plugin.steps(...) or plugin.batches(...), as "
            f"{get_docs_page_path('rented/fault_tolerance.md')} shows; Trainer scripts need no change",
            LaunchError,
        ),
        "streamed data": Conflict(
            "joining machines need to read samples by index", "load it without streaming", DataError
        ),
        "a training loader with other data": Conflict("each machine reads its share of train_dataset"),
        "a hyperparameter search": Conflict("all machines train one model"),
        "--load_best_model_at_end": Conflict("the best checkpoint may be on a machine that was lost"),
        "--auto_find_batch_size": Conflict("all machines take the same steps"),
        "--ignore_data_skip": Conflict("a machine that joins continues at the others' position in the epoch"),
        "a Topology object": Conflict("the topology is rebuilt by its name when a machine leaves"),
        "a changing topology": Conflict(
            "all machines keep one topology, given by name: no auto and no switch"
        ),
        "a topology of fixed size": Conflict(
            "any number of machines may be left", "use 'ring' or 'base_graph'"
        ),
        "push-sum or above(...)": Conflict("push-sum and consensus control need all machines"),
        "other kinds of gossip": Conflict(
            "gossip survives with averaging 'plain' or 'bf16', order 'awc' and no further delay",
            "use those, or topology='allreduce' with any of its formats",
        ),
    },
    GOSSIP: {
        "a DDP script": Conflict(
            "DistributedDataParallel averages gradients, so it cannot gossip",
            "use `method: auto`, or replace the wrapper by hf_decentral.decentralize(optimizer)",
        ),
        "AdaLoRA": Conflict(
            "each worker would keep other ranks, which it chooses by its own gradients",
            "use `method: compression`, or LoRA",
        ),
        "look_ahead": Conflict("only All-Reduce looks ahead", "use topology='allreduce', or look_ahead=0"),
        "--auto_find_batch_size": Conflict(
            "it restarts only the worker that ran out of memory", "use `method: auto`, or leave that flag out"
        ),
        "DataParallel": Conflict(
            "each GPU needs a process and a replica of its own",
            "start with `accelerate launch` or `torchrun`, or make one GPU visible (CUDA_VISIBLE_DEVICES=0)",
            LaunchError,
        ),
        "join_uneven_inputs()": Conflict(
            "all workers take the same number of optimizer steps",
            "keep the loaders' even_batches=True, set drop_last=True, or train a fixed number of steps",
            LaunchError,
        ),
    },
    FSDP2: {
        "a changing topology": Conflict(
            "a switch to All-Reduce, and auto with a cluster file, need unsharded models",
            "name one, such as 'aer', or give auto no file",
        ),
        "All-Reduce in bf16": Conflict(
            "FSDP itself sends gradients in bf16 with mixed_precision='bf16'",
            "choose 'plain', or a quantized format such as 'int8'",
        ),
        "an unsharded optimizer's checkpoint": Conflict(
            "FSDP2 resumes only an optimizer that FSDP has saved", error=CheckpointError
        ),
    },
    ZERO: {
        "other parallelism, elasticity, the hybrid engine, DeepCompile or pipelined loading": Conflict(
            "it forms groups of the ranks of all nodes", "remove that entry"
        ),
        "universal checkpoints": Conflict("the nodes resume from their own files", "remove that entry"),
        "zenflow, reflow or super_offload": Conflict(
            "it updates weights outside ZeRO's usual step, in which the nodes average", "remove that entry"
        ),
        "stage 0": Conflict(
            "only stages 1 to 3 give each process a slice of the weights to send",
            'write `zero_stage: 1` in the launch file, or `"zero_optimization": {"stage": 1}` in the config',
        ),
        "stage 1 with bf16 and fp32 gradients": Conflict(
            "DeepSpeed then replaces ZeRO's optimizer by another", 'write `"stage": 2`'
        ),
        "NVMe offload": Conflict(
            "the nodes send weights that stay in memory",
            "write `offload_optimizer_device: cpu` or `offload_param_device: cpu` in the launch file, or "
            '`"device": "cpu"` in the config',
        ),
        "partial offload": Conflict(
            "a second optimizer would then update a part of the weights", 'write `"ratio": 1.0`'
        ),
        "Muon": Conflict("it needs full matrices, and ZeRO's slices are flat", "use `--optim accumadam`"),
        "a changing topology": Conflict(
            "a switch to All-Reduce, and auto with a cluster file, need unsharded models",
            "write `decentral_topology: auto`, and give it no file",
        ),
        "All-Reduce in bf16": Conflict(
            "DeepSpeed itself sends the gradients of a bf16 model in bf16",
            "write `decentral_averaging: int4`",
        ),
        "averaging by name, or of gradients": Conflict(
            "ZeRO's slices need one method, which leaves their gradients unchanged",
            "write `decentral_averaging: bf16`",
        ),
        "a custom deepspeed.initialize()": Conflict(
            "only the call that Accelerate makes without sequence parallelism is adapted",
            "leave that call to accelerator.prepare(), and remove `parallelism_config` from the launch file",
        ),
        "DeepSpeed's MoE layer": Conflict(
            "that layer spreads its experts over the processes of all nodes",
            "use a mixture of experts from transformers, whose layers ZeRO shards like any other",
        ),
        "too few trained weights": Conflict(
            "each process needs a slice to send",
            "train so few weights without ZeRO, with `distributed_type: MULTI_GPU`",
        ),
        "another library's checkpoint": Conflict(
            "ZeRO reads the optimizer of stock DeepSpeed, of an unsharded Trainer, or of this package",
            error=CheckpointError,
        ),
    },
    NOT_STOCK: {
        "sharding across all processes": Conflict(
            "each node needs the whole model, which only FSDP or DeepSpeed may shard over its GPUs",
            "leave out parallelism_config, or set its dp_replicate_size to the number of nodes; or start "
            f"without sharding (distributed_type MULTI_GPU); or {_USE_STOCK}",
            LaunchError,
        ),
        "distributed_config": Conflict(
            "transformers averages such a model's gradients itself",
            f"load it without that argument, and shard it by FSDP2 in the launch file; or {_USE_STOCK}",
            LaunchError,
        ),
        "other devices": Conflict("only CPUs and CUDA or ROCm GPUs are supported", _USE_STOCK, LaunchError),
    },
    BETWEEN_NODES: {
        ELASTIC: Conflict("fault-tolerant training has its own way to exchange a machine's model"),
        "a switch to All-Reduce": Conflict("a model's gradients are averaged over one group of GPUs"),
        "a cluster file": Conflict("that file describes a worker on each GPU"),
        "averaging rules by name": Conflict("the GPUs of a node share all of their parameters"),
    },
    BETWEEN_GPUS: {"sharding": Conflict("the GPUs that share a sharded model are one worker")},
    SAME_BATCH: {
        "a loop": Conflict(
            "only a Trainer declares its batch, steps and schedule", f"leave it out, {_DIVIDE}", LaunchError
        ),
        "what keeps equal shares, except FSDP2": Conflict(
            "each worker computes only a part of one worker's step",
            f"change that; or leave it out, {_DIVIDE}",
        ),
        "a step of one indivisible micro-batch": Conflict(
            "a second worker would have nothing to compute",
            "give gradient_accumulation_steps of 2 or more, or leave it out, which enlarges the batch",
        ),
    },
}
# These runs train, and tell the user the reason. They keep equal shares, or only their last checkpoint.
FALLS_BACK = {
    BALANCE: {
        "sharding": "FSDP and other sharding need the same passes on all processes",
        "elastic gossip": "with a lighthouse, gossiping machines do not take their steps together",
        "write_cluster": "write_cluster measures the machines with equal batches",
        "--auto_find_batch_size": "auto_find_batch_size needs all workers to run out of memory together",
        "static_graph": "DDP's static_graph needs the same passes in every step",
        "CUDA graphs": "CUDA graphs cannot accumulate gradients over several passes",
        "an unmodified loop": "this loop does not call plugin.balance(loader)",
    },
    SAVE_ON_LOSS: {
        "a loop": "the script has its own training loop",
        "gossip that is neither streamed nor --elastic": "under this gossip a checkpoint needs every worker",
        "other sharding than FSDP2 in a machine": "a sharded model's checkpoint needs every worker",
    },
}


def make_refusal(feature: str, other: str, given: str = "") -> DecentralizedError:
    """Return the error for a row of ``REFUSED``. ``given`` replaces its first sentence, to name values."""
    reason, advice, error = REFUSED[feature][other]
    refusal = error(given or f"{other} was given with {feature}", reason, advice)
    refusal.obstacle = other
    return refusal


def make_loop_not_fault_tolerant_error() -> DecentralizedError:
    """Return the error for a fault-tolerant run whose loop does not take its steps from the plugin."""
    other = "a loop that counts its own steps"
    return make_refusal(ELASTIC, other, f"a lighthouse was given to {other}")

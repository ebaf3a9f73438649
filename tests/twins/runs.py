"""Train one job twice on two nodes of two processes: as it is, and under gossip.

Both nodes read the same samples, so gossip averages equal weights and must end with the stock job's.
"""

import traceback
from contextlib import contextmanager
from itertools import product
from typing import NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel
from torch.nn.parallel import DistributedDataParallel
from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.sync.gossip.clipping import RecentSteps
from hf_decentral.sync.replicas.parameters import is_dtensor
from tests.features.sharded.deepspeed import runs as zero
from tests.features.sharded.fsdp import jobs
from tests.processes import run_cases
from tests.twins.models import MODELS, TIED_MODELS, build_model, make_sample

STEPS, BATCH, NODES, NODE_SIZE = 3, 2, 2, 2
FSDP_VERSIONS, ZERO_STAGES = {"fsdp1": 1, "fsdp2": 2}, {"zero2": 2, "zero3": 3}
LIBRARIES = ("ddp", *FSDP_VERSIONS, *ZERO_STAGES)
GOSSIP = {"topology": "complete", "averaging": "plain", "gossip_between": "nodes"}


class Job(NamedTuple):
    library: str
    model: str
    habits: tuple[str, ...] = ()
    optimizer: str = "adamw_torch"

    def __str__(self):
        return " ".join((self.library, self.model, *self.habits, self.optimizer))

    @property
    def passes(self):
        return 2 if "accumulation" in self.habits else 1

    @property
    def counts_tokens(self):
        """Whether the loss is divided by the step's tokens. Stock multiplies any other by the processes."""
        return self.model not in TIED_MODELS and "unused" not in self.habits


class SeedByLocalRank(TrainerCallback):
    """Gives both nodes the same dropout masks."""

    def on_step_begin(self, args, state, control, **kwargs):
        torch.manual_seed(NODE_SIZE * state.global_step + dist.get_rank() % NODE_SIZE)


def choose_task(job, step, index, local_rank):
    """Return the head of a pass. A node's processes differ as far as the stock library allows."""
    may_differ = {"ddp": True, "fsdp1": "lora" not in job.habits, "fsdp2": job.passes > 1}.get(job.library)
    # In the second step, a head that has moments gets no gradient.
    return 1 if step == 1 else (index + local_rank * bool(may_differ)) % 2


def make_samples(job):
    samples = []
    for step, index, rank, k in product(*map(range, (STEPS, job.passes, NODES * NODE_SIZE, BATCH))):
        seed = 1000 * step + 100 * index + 10 * (rank % NODE_SIZE) + k
        samples.append(make_sample(job.model, seed, unlabelled=1 + seed % 3 * job.counts_tokens))
        if "unused" in job.habits:
            samples[-1]["task"] = choose_task(job, step, index, rank % NODE_SIZE)
    return samples


@contextmanager
def launch(job):
    """Return a context that is like a new process of the job's launcher."""
    variables = {"DS_ACCELERATOR": "cpu", "FSDP_TRANSFORMER_CLS_TO_WRAP": MODELS[job.model][1]}
    variables["FSDP_ACTIVATION_CHECKPOINTING"] = "fsdp-checkpointing" in job.habits
    with jobs.launch(FSDP_VERSIONS.get(job.library, 0), **variables):
        zero.start_again(ZERO_STAGES.get(job.library, 0))
        yield


def make_trainer(folder, job, settings=None, **changed):
    """Return the stock Trainer, or ours if there are settings."""
    model = build_model(job.model, job.habits)  # before the arguments, so that ZeRO-3 starts from its weights
    if job.library == "fsdp2" and job.model in TIED_MODELS:
        # Stock FSDP2 fails on these models, unless Accelerate leaves their embeddings in the root.
        model.get_input_embeddings = model.get_output_embeddings = lambda: None
    stage = ZERO_STAGES.get(job.library)
    options = {
        "max_steps": STEPS, "per_device_train_batch_size": BATCH, "gradient_accumulation_steps": job.passes,
        "optim": job.optimizer, "learning_rate": 1e-2, "weight_decay": 0.1, "max_grad_norm": 2.0,
        "adam_epsilon": 1e-3,  # a smaller one would turn the rounding error of a zero gradient into a step
        "activation_checkpointing": "checkpointing" in job.habits or "reentrant" in job.habits,
        "activation_checkpointing_kwargs": {"use_reentrant": "reentrant" in job.habits},
        "ddp_find_unused_parameters": "unused" in job.habits,
        "average_tokens_across_devices": job.counts_tokens,
        "deepspeed": stage and zero.make_config(stage, {"allgather_bucket_size": 10_000}),
        "train_sampling_strategy": "sequential", "remove_unused_columns": False, "save_strategy": "no",
        "use_cpu": True, "report_to": [], "disable_tqdm": True,
    } | changed  # fmt: skip
    if settings is None:
        kind, args = Trainer, TrainingArguments(str(folder), **options)
    else:
        kind, args = DecentralizedTrainer, DecentralizedTrainingArguments(str(folder), **options | settings)
    trainer = kind(model, args, train_dataset=make_samples(job), callbacks=[SeedByLocalRank])
    trainer.remove_callback(PrinterCallback)
    return trainer


def read_weights(model):
    if isinstance(model, FullyShardedDataParallel):
        with FullyShardedDataParallel.summon_full_params(model, writeback=False):
            weights = zero.read_weights(model)
    else:
        weights = zero.read_weights(model)
    return {
        name.replace("_checkpoint_wrapped_module.", ""): p.full_tensor() if is_dtensor(p) else p
        for name, p in weights.items()
    }


def name_library(model):
    kinds = {DistributedDataParallel: "ddp", FullyShardedDataParallel: "fsdp1", FSDPModule: "fsdp2"}
    found = (name for kind, name in kinds.items() if isinstance(model, kind))
    return next(found, None) or f"zero{model.zero_optimization_stage()}"


def train(folder, job, settings=None, checkpoint=None, **changed):
    """Return the final weights, after checking that the job ran as it was meant to."""
    # By default a node's last steps stand in for the other node, which here has this very step's batch.
    with launch(job), patch.object(RecentSteps, "is_used", False):
        trainer = make_trainer(folder, job, settings, **changed)
        start = read_weights(trainer.model)
        trainer.train(checkpoint)
        if settings is None:
            assert name_library(trainer.model_wrapped) == job.library and not hasattr(trainer, "plugin")
        else:
            assert trainer.plugin.sent_bytes > 0
            if settings["topology"] != "allreduce":
                assert [handle.transport.workers for handle in trainer.plugin.handler.handles] == [NODES]
        weights = read_weights(trainer.model)
    assert max((weights[name] - start[name]).abs().max() for name in start) > 1e-3
    return weights


def train_twins(folder, job, **changed):
    """Return our weights and the stock job's. With a window of one step, AccumAdam is Adam."""
    optimizer = (
        {"optim": "accumadamw", "accum": 1, "horizon": "steps"} if job.optimizer == "adamw_torch" else {}
    )
    stock = train(folder, job, **changed)
    return train(folder, job, GOSSIP | optimizer, **changed), stock


def call_case(rank, function, *args):
    try:
        return "", function(*args)
    except Exception:
        traceback.print_exc()  # the others may hang
        return traceback.format_exc(), None


def run_on_nodes(cases):
    """Return each rank's result of each ``name: (function, *args)``, from one launch."""
    return zero.Results(run_cases(NODES * NODE_SIZE, call_case, cases))

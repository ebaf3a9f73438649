"""Jobs on two nodes that name FSDP and no mesh, and the same jobs on two unsharded workers."""

import os
from contextlib import contextmanager
from unittest.mock import patch

import torch
import torch.distributed as dist
from accelerate.state import AcceleratorState, GradientState

from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.features.balance.tiny_models import build
from tests.sharding import allow_fsdp_on_processors
from tests.trainer import runs
from tests.trainer.sharded_runs import weights

INT4 = {"topology": "allreduce", "averaging": "int4"}
STOCK = {"topology": "allreduce", "averaging": "plain", "optim": "adamw_torch"}
STREAM = {"topology": "complete", "averaging": "stream(3, 2)"}
NODE_BATCH = 6


def call(rank, function, *args):
    return function(*args)


@contextmanager
def launch(version=2, files="FULL", **variables):
    """Return a context with the variables that ``accelerate launch`` sets. Version 0 does not shard."""
    size = dist.get_world_size() // 2
    node, local = divmod(dist.get_rank(), size)
    known = {"GROUP_RANK": node, "LOCAL_RANK": local, "LOCAL_WORLD_SIZE": size, "GROUP_WORLD_SIZE": 2}
    known |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 29500}
    if version:
        known |= {"ACCELERATE_USE_FSDP": "true", "FSDP_VERSION": version, "FSDP_USE_ORIG_PARAMS": "true"}
        known |= {
            "FSDP_AUTO_WRAP_POLICY": "TRANSFORMER_BASED_WRAP",
            "FSDP_STATE_DICT_TYPE": f"{files}_STATE_DICT",
        }
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()
    with (
        patch.dict(os.environ, {name: str(value) for name, value in (known | variables).items()}),
        allow_fsdp_on_processors(),
    ):
        yield


def build_model(lora=False):
    """Return a Llama with few distinct shapes, whose 64 rows three processes share unequally."""
    sizes = {"hidden_size": 64, "intermediate_size": 64, "vocab_size": 64, "num_hidden_layers": 1}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 32}
    return build("LlamaForCausalLM", lora, tie_word_embeddings=True, **sizes, **heads)


def make_arguments(folder, **changed):
    defaults = {"topology": "ring", "optim": "accumadam", "accum": 2, "max_steps": 4, "learning_rate": 1e-3}
    defaults |= {"gradient_accumulation_steps": 2, "max_grad_norm": 0.5, "save_steps": 2}
    defaults["per_device_train_batch_size"] = 2 * NODE_BATCH // dist.get_world_size()
    return DecentralizedTrainingArguments(**runs.settings(folder, **defaults | changed))


def make_trainer(folder, lora=False, **changed):
    arguments = make_arguments(folder, **changed)
    return DecentralizedTrainer(
        build_model(lora), arguments, train_dataset=runs.Rows(96), eval_dataset=runs.Rows(9)
    )


def train_and_resume(folder, version, how, files="FULL"):
    """Return the final weights of a run, and those of one that resumes from its middle."""
    results = []
    for checkpoint in (None, f"{folder}/checkpoint-2"):
        with launch(version, files):
            trainer = make_trainer(folder, **{"save_strategy": "no" if checkpoint else "steps"} | how)
            trainer.train(checkpoint)
            assert trainer.plugin.workers == 2 and trainer.accelerator.is_fsdp2 == bool(version)
            results.append(weights(trainer.model))
    return results


def take_steps(accelerator, model, optimizer, steps=2):
    """Train on rows that depend only on the node, and not on its number of processes."""
    for rows in runs.Rows(2 * NODE_BATCH * steps).ids.chunk(steps):
        own = rows.chunk(dist.get_world_size())[dist.get_rank()]
        accelerator.backward(model(own, labels=own).loss)
        optimizer.step()
        optimizer.zero_grad()


def flatten(state):
    """Return a state dict as one vector, after checking that an unsharded model can load it."""
    assert all(type(tensor) is torch.Tensor for tensor in state.values())
    (model := build_model()).load_state_dict(state)
    return weights(model)

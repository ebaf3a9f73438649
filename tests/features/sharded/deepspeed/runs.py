"""Trainers and loops on two nodes of CPU processes. With stage 0 they run without DeepSpeed."""

import gc
import logging
import os
import traceback
from contextlib import contextmanager
from functools import cache
from logging.handlers import BufferingHandler
from pathlib import Path

import torch
import torch.distributed as dist
from accelerate import Accelerator, DeepSpeedPlugin, PartialState
from accelerate.state import AcceleratorState, GradientState
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, LlamaConfig, PrinterCallback, set_seed
from transformers.integrations.deepspeed import unset_hf_deepspeed_config

from hf_decentral import (
    DecentralizedPlugin,
    DecentralizedTrainer,
    DecentralizedTrainingArguments,
    use_local_weights,
)
from hf_decentral.utils.log import warn_once
from tests.processes import run_cases

NODE_BATCH, STEPS = 6, 4
SIZES = {"vocab_size": 37, "hidden_size": 16, "intermediate_size": 25, "num_hidden_layers": 1}
SIZES |= {"num_attention_heads": 2, "num_key_value_heads": 2, "tie_word_embeddings": True}
STREAM = {"topology": "complete", "averaging": "stream(2, 1)"}
INT4 = {"topology": "allreduce", "averaging": "int4", "optim": "adamw_torch"}
OFFLOAD = {"offload_optimizer": {"device": "cpu"}}
SAVES = {"save_strategy": "steps", "save_steps": 2}


def write_model(folder, config=None):
    set_seed(0)
    AutoModelForCausalLM.from_config(config or LlamaConfig(**SIZES)).save_pretrained(folder)


class Results(dict):
    """Raises a case's error only in the tests that read its results."""

    def __getitem__(self, name):
        errors, values = zip(*super().__getitem__(name), strict=True)
        if any(errors):
            raise RuntimeError(max(errors))
        return list(values)


def run_on_nodes(node_size, root, cases):
    """Return each rank's result of each ``name: (function, options)``, from one launch of two nodes."""
    calls = {name: (root / f"{name} on {node_size}", *case) for name, case in cases.items()}
    return Results(run_cases(2 * node_size, call_case, calls, timeout=550))


def call_case(rank, folder, function, options):
    options = dict(options)
    size = dist.get_world_size() // options.pop("nodes", 2)
    os.environ.update(GROUP_RANK=str(rank // size), LOCAL_RANK=str(rank % size), LOCAL_WORLD_SIZE=str(size))
    os.environ.update(DS_ACCELERATOR="cpu", MASTER_ADDR="127.0.0.1", MODEL=str(folder.parent / "model"))
    try:
        return "", function(folder, **options)
    except Exception:
        traceback.print_exc()  # the others may hang
        return traceback.format_exc(), None


def enter_own_disk(folder):
    """Return a path that is the same on both nodes, and leads to a folder of each."""
    (disk := folder / f"disk{get_node()}").mkdir(parents=True, exist_ok=True)
    os.chdir(disk)
    return Path("run")


def get_node():
    return int(os.environ["GROUP_RANK"])


@cache
def import_deepspeed():
    """Import it, and hide its modules from the garbage collections of each run."""
    import deepspeed

    gc.freeze()
    return deepspeed


def start_again(stage):
    """Forget the last run's Accelerator, as a new process would."""
    AcceleratorState._reset_state(True)
    GradientState._reset_state()
    unset_hf_deepspeed_config()
    os.environ.pop("ACCELERATE_USE_DEEPSPEED", None)
    gc.collect()
    if stage:
        deepspeed = import_deepspeed()
        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # stock runs would compile it
        deepspeed.init_distributed("gloo", auto_mpi_discovery=False)


@contextmanager
def record_warnings(level=logging.WARNING):
    """Yield a function that returns the package's messages so far."""
    warn_once.cache_clear()
    logger, log = logging.getLogger("hf_decentral"), BufferingHandler(1000)
    logger.addHandler(log)
    previous_level = logger.level
    logger.setLevel(min(level, logger.getEffectiveLevel()))
    try:
        yield lambda: "\n".join(record.getMessage() for record in log.buffer)
    finally:
        logger.setLevel(previous_level)
        logger.removeHandler(log)


def make_config(stage, zero=None, config=None):
    automatic = ("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_accumulation_steps")
    # Some parameters stay gathered, and stage 3 has several buffers for a param group.
    sizes = {"stage3_param_persistence_threshold": 20, "sub_group_size": 600, "reduce_bucket_size": 10_000}
    return {
        **dict.fromkeys((*automatic, "gradient_clipping"), "auto"),
        "bf16": {"enabled": "auto"},
        "zero_optimization": {"stage": stage, **sizes, **(zero or {})},
        **(config or {}),
    }


def make_samples(count=96, are_uneven=True):
    tokens = torch.randint(3, SIZES["vocab_size"], (count, 8), generator=torch.Generator().manual_seed(1))
    return [
        {"input_ids": row, "labels": row.masked_fill(torch.arange(8) < k % 5 * are_uneven, -100)}
        for k, row in enumerate(tokens)
    ]


def make_arguments(folder, stage, zero=None, config=None, kind=DecentralizedTrainingArguments, **options):
    start_again(stage)
    defaults = {
        "per_device_train_batch_size": 2 * NODE_BATCH // dist.get_world_size(),
        "deepspeed": make_config(stage, zero, config) if stage else None,
        "topology": "complete", "optim": "accumadam", "max_steps": STEPS, "gradient_accumulation_steps": 2,
        "learning_rate": 1e-2, "adam_epsilon": 1e-4, "weight_decay": 0.1, "max_grad_norm": 0.3,
        "train_sampling_strategy": "sequential", "save_strategy": "no", "logging_steps": 2,
        "use_cpu": True, "report_to": [], "disable_tqdm": True,
    }  # fmt: skip
    return kind(str(folder), **defaults | options)


def load_model(has_lora=False, suffix=""):
    model = AutoModelForCausalLM.from_pretrained(os.environ["MODEL"] + suffix)
    if not has_lora:
        return model
    from peft import LoraConfig, get_peft_model

    set_seed(dist.get_rank())  # all must end up with the first one's adapter
    return get_peft_model(model, LoraConfig(r=3, target_modules=["q_proj", "up_proj"], task_type="CAUSAL_LM"))


def make_trainer(folder, stage, has_lora=False, suffix="", callbacks=None, **options):
    args = make_arguments(folder, stage, **options)
    data = {"train_dataset": make_samples(), "eval_dataset": make_samples(12)}
    trainer = DecentralizedTrainer(load_model(has_lora, suffix), args, callbacks=callbacks, **data)
    trainer.remove_callback(PrinterCallback)
    return trainer


def read_own_weights(model):
    with use_local_weights():
        return read_weights(model)


def read_weights(model):
    """Return the weights, gathered as scripts do it."""
    weights = {}
    for name, p in model.named_parameters():
        if hasattr(p, "ds_id"):
            import deepspeed

            with deepspeed.zero.GatheredParameters([p]):
                weights[name] = p.detach().clone()
        else:
            weights[name] = p.detach().clone()
    return weights


def train(folder, checkpoint=None, **options):
    trainer = make_trainer(folder, **options)
    trainer.train(checkpoint and str(folder.parent / checkpoint))
    return read_weights(trainer.model)


def train_and_resume(folder, has_own_disk=False, **options):
    """Return the weights of a whole run, and of one that resumes from its middle."""
    folder = enter_own_disk(folder) if has_own_disk else folder
    return train(folder, **SAVES, **options), train(folder, folder / "checkpoint-2", **options)


def prepare_loop(stage, zero=None, **settings):
    start_again(stage)
    PartialState(cpu=True)
    config = make_config(stage, zero, {"gradient_clipping": 0.3, "gradient_accumulation_steps": 1})
    accelerator = Accelerator(deepspeed_plugin=DeepSpeedPlugin(config) if stage else None)
    plugin = DecentralizedPlugin(**{"topology": "complete"} | settings).attach(accelerator)
    model = load_model().train()
    loader = DataLoader(make_samples(are_uneven=False), 2 * NODE_BATCH // dist.get_world_size())
    return plugin, *accelerator.prepare(model, plugin.optimizer(model, lr=1e-2, eps=1e-4), loader)


def take_step(accelerator, model, optimizer, batch):
    accelerator.backward(model(**batch).loss)
    accelerator.clip_grad_norm_(model.parameters(), 0.3)
    optimizer.step()
    optimizer.zero_grad()


def run_loop(folder, resumes=False, **options):
    plugin, model, optimizer, loader = prepare_loop(**options)
    accelerator = plugin.accelerator
    if resumes:
        accelerator.load_state(folder)
    for step, (batch,) in plugin.batches(loader, STEPS):
        take_step(accelerator, model, optimizer, batch)
        if step == 1:
            accelerator.wait_for_everyone()
            accelerator.save_state(folder)
    return read_weights(accelerator.unwrap_model(model))


def run_loop_and_resume(folder, **options):
    return run_loop(folder, **options), run_loop(folder, resumes=True, **options)


def assert_close(weights, expected, tolerance=0.0):
    torch.testing.assert_close(weights, expected, atol=tolerance, rtol=0)


def assert_resumed_exactly(results):
    for whole, resumed in results:
        assert_close(whole, results[0][0])
        assert_close(resumed, whole)

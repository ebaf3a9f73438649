"""A Trainer job and a loop that import nothing of hf_decentral, unless they are given its settings.

    python -m tests.features.sharded.backends.stock_job JOBS.json

This form runs several jobs on four processes that cannot import the package, and writes their results beside
that file. The processes are forks, so that only one pays for the imports.
"""

import gc
import json
import os
import sys
import traceback
from importlib import import_module
from pathlib import Path
from unittest.mock import patch

if __name__ == "__main__":
    sys.modules.update(dict.fromkeys(["hf_decentral", *(n for n in sys.modules if "hf_decentral" in n)]))

import torch
import torch.distributed as dist
from accelerate import Accelerator, DeepSpeedPlugin, PartialState
from accelerate.state import AcceleratorState, GradientState
from transformers import AutoModelForCausalLM, PrinterCallback, Trainer, TrainingArguments
from transformers.integrations.deepspeed import unset_hf_deepspeed_config

from tests.sharding import allow_fsdp_on_processors

# Few of the vocabulary's tokens occur, so that each step lowers the loss.
TOKENS = torch.randint(3, 12, (96, 8), generator=torch.Generator().manual_seed(1))
STEPS, SAVED = 5, 3
ARGUMENTS = {
    "max_steps": STEPS, "save_steps": SAVED, "logging_steps": 1, "learning_rate": 1e-2, "adam_epsilon": 1e-4,
    "weight_decay": 0.1, "per_device_train_batch_size": 3, "optim": "adamw_torch", "use_cpu": True,
    "report_to": [], "disable_tqdm": True,
}  # fmt: skip


def run(folder, job, checkpoint=None, settings=None):
    """Return the losses after the step of the checkpoint, which a new run saves."""
    AcceleratorState._reset_state(True)
    GradientState._reset_state()
    unset_hf_deepspeed_config()
    variables = {}
    if "fsdp" in job:
        variables = {"ACCELERATE_USE_FSDP": "true", "FSDP_AUTO_WRAP_POLICY": "TRANSFORMER_BASED_WRAP"}
        variables |= {"FSDP_USE_ORIG_PARAMS": str("is_flat" not in job), "FSDP_VERSION": job["fsdp"][0]}
        variables |= {"FSDP_STATE_DICT_TYPE": f"{job['fsdp'][2:]}_STATE_DICT"}
    if "zero" in job:
        import deepspeed

        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # or it would be compiled
        if "fp16" in job["zero"]:  # DeepSpeed allows it only on CPUs with instructions for it
            deepspeed.get_accelerator().is_fp16_supported = lambda: True
        deepspeed.init_distributed("gloo", auto_mpi_discovery=False)
    gc.freeze()
    with patch.dict(os.environ, variables), allow_fsdp_on_processors():
        return (run_loop if job.get("is_loop") else run_trainer)(Path(folder), job, checkpoint, settings)


def load_model(folder, job):
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_pretrained(folder.parent / job.get("model", "model")).train()
    model.model.norm.requires_grad_("is_flat" in job)
    if not job.get("has_lora"):
        return model
    from peft import LoraConfig, get_peft_model

    return get_peft_model(model, LoraConfig(r=4, target_modules=["q_proj", "up_proj"], task_type="CAUSAL_LM"))


def run_trainer(folder, job, checkpoint, settings):
    trainer_class, arguments_class = Trainer, TrainingArguments
    if settings:
        import hf_decentral

        trainer_class = hf_decentral.DecentralizedTrainer
        arguments_class = hf_decentral.DecentralizedTrainingArguments
    options = {"deepspeed": job.get("zero"), "save_strategy": "no" if checkpoint else "steps"}
    args = arguments_class(str(folder), **ARGUMENTS | options | job.get("arguments", {}) | (settings or {}))
    samples = [{"input_ids": row, "labels": row} for row in TOKENS]
    trainer = trainer_class(load_model(folder, job), args, train_dataset=samples)
    assert (trainer.is_fsdp_enabled, trainer.is_deepspeed_enabled) == ("fsdp" in job, "zero" in job)
    trainer.remove_callback(PrinterCallback)
    trainer.train(checkpoint)
    return [entry["loss"] for entry in trainer.state.log_history[SAVED:STEPS]]


def run_loop(folder, job, checkpoint, settings):
    PartialState(cpu=True)
    sizes = {"train_micro_batch_size_per_gpu": 3, "gradient_accumulation_steps": 1, "gradient_clipping": 0}
    accelerator = Accelerator(
        deepspeed_plugin=DeepSpeedPlugin(job["zero"] | sizes) if "zero" in job else None
    )
    if settings:
        from hf_decentral import DecentralizedPlugin

        DecentralizedPlugin(**settings).attach(accelerator)
    model, losses = load_model(folder, job), []
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 1e-2, eps=1e-4))
    if checkpoint:
        accelerator.load_state(checkpoint)
    for step in range(SAVED if checkpoint else 0, STEPS):
        if step == SAVED and not checkpoint:
            accelerator.save_state(folder / f"checkpoint-{SAVED}")
        batch = TOKENS.view(-1, 4, 3, 8)[step, dist.get_rank()]
        accelerator.backward(loss := model(batch, labels=batch).loss)
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    return losses[SAVED - STEPS :]


def run_listed_jobs(rank, path):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="4", LOCAL_WORLD_SIZE="4")
    os.environ.update(GROUP_RANK="0", MASTER_ADDR="127.0.0.1", MASTER_PORT="0", GLOO_SOCKET_IFNAME="lo")
    dist.init_process_group("gloo", path.with_suffix(".store").as_uri(), rank=rank, world_size=4)
    results = {}
    for name, arguments in json.loads(path.read_bytes()).items():
        try:
            results[name] = run(path.with_name(name), *arguments)
        except Exception as error:
            traceback.print_exc()
            results[name] = repr(error)
    if dist.get_rank() == 0:
        path.with_suffix(".out").write_text(json.dumps(results))
    dist.barrier()


if __name__ == "__main__":
    for module in ("deepspeed", "transformers.models.llama.modeling_llama"):
        import_module(module)
    gc.freeze()
    torch.multiprocessing.start_processes(run_listed_jobs, (Path(sys.argv[1]),), 4, start_method="fork")

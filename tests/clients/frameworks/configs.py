"""Write each framework's config for a job, and return the command that starts one of its two nodes.

ms-swift ships its ZeRO and FSDP files. The wheels of the other two have none, so those here have the sharding
settings of the files in their repositories, in float32.
"""

import json
from typing import NamedTuple

import yaml

SAVED_STEP = 4
# With this epsilon and no clipping, a step is almost linear in the gradient. The nodes' mean must then follow
# the stock run, although each node reads other samples, and a wrong factor changes the weights.
TRAINING = {
    "output_dir": "out",
    "save_steps": SAVED_STEP,
    "logging_steps": 1,
    "learning_rate": 2.0,
    "adam_epsilon": 1000.0,
    "max_grad_norm": 1000.0,
    "weight_decay": 0.0,
    "warmup_steps": 0,
    "seed": 1,
    "bf16": False,
    "fp16": False,
}
TRAINER = TRAINING | {"per_device_train_batch_size": 2, "report_to": "none", "dataloader_num_workers": 0}
NODES = "NNODES=2 NODE_RANK=$NODE NPROC_PER_NODE=2 MASTER_ADDR=127.0.0.1 MASTER_PORT=29500"


class Job(NamedTuple):
    framework: str
    library: str
    has_lora: bool = False
    stage: str = "sft"
    topology: str = "complete"
    streams: bool = False

    @property
    def steps(self):
        return 16 if self.topology == "auto" else 8  # auto first times 11 steps


def write_zero_file(folder, **zero):
    automatic = (
        "train_batch_size train_micro_batch_size_per_gpu gradient_accumulation_steps gradient_clipping"
    )
    config = dict.fromkeys(automatic.split(), "auto") | {
        name: {"enabled": "auto"} for name in ("bf16", "fp16")
    }
    config["zero_optimization"] = {"contiguous_gradients": True, "reduce_bucket_size": "auto", **zero}
    (folder / "zero.json").write_text(json.dumps(config))
    return "zero.json"


def list_stage_3_settings(prefix, limit):
    return {
        "stage": 3,
        "sub_group_size": limit,
        "stage3_prefetch_bucket_size": "auto",
        "stage3_param_persistence_threshold": "auto",
        f"{prefix}max_live_parameters": limit,
        f"{prefix}max_reuse_distance": limit,
        f"{prefix}gather_16bit_weights_on_model_save": True,
    }


def write_fsdp1_file(folder):
    fsdp = {
        "fsdp_sharding_strategy": "FULL_SHARD",
        "fsdp_auto_wrap_policy": "TRANSFORMER_BASED_WRAP",
        "fsdp_backward_prefetch": "BACKWARD_PRE",
        "fsdp_state_dict_type": "FULL_STATE_DICT",
        "fsdp_use_orig_params": False,
        # Its file turns these two on, with which stock FSDP1 needs a GPU.
        "fsdp_cpu_ram_efficient_loading": False,
        "fsdp_sync_module_states": False,
    }
    config = {"distributed_type": "FSDP", "fsdp_config": fsdp, "num_machines": 2, "num_processes": 4}
    config |= {"main_process_ip": "127.0.0.1", "main_process_port": 29500, "same_network": True}
    (folder / "fsdp.yaml").write_text(yaml.dump(config))


def configure_llamafactory(job, inputs, folder):
    config = TRAINER | {"model_name_or_path": str(inputs / "model"), "template": "qwen", "do_train": True}
    config |= {"stage": job.stage, "dataset": job.stage, "dataset_dir": str(inputs)}
    config |= {"finetuning_type": "lora" if job.has_lora else "full"}
    if job.library == "fsdp1":
        write_fsdp1_file(folder)
        launcher = "accelerate launch --config_file fsdp.yaml --machine_rank $NODE"
        return config, f"{launcher} -m llamafactory.launcher job.yaml"
    zero = {"stage": 2, "round_robin_gradients": True, "reduce_bucket_size": 5e8}
    if job.library == "zero3":
        zero = list_stage_3_settings("stage3_", 1e9)
    config["deepspeed"] = write_zero_file(folder, overlap_comm=False, **zero)
    return config, f"FORCE_TORCHRUN=1 {NODES} llamafactory-cli train job.yaml"


def configure_swift(job, inputs, folder):
    config = TRAINER | {"model": str(inputs / "model"), "model_type": "qwen2", "template": "qwen"}
    config |= {"dataset": str(inputs / "sft.jsonl"), "tuner_type": "lora" if job.has_lora else "full"}
    config |= {"torch_dtype": "float32", "ddp_backend": "gloo", "add_version": False, "check_model": False}
    config["lora_dropout"] = 0.0  # gossip draws other masks
    config["fsdp" if job.library == "fsdp2" else "deepspeed"] = job.library
    return config, f"{NODES} swift sft job.yaml"


def configure_axolotl(job, inputs, folder):
    config = TRAINING | {"base_model": str(inputs / "model"), "micro_batch_size": 2, "sequence_len": 512}
    config |= {"datasets": [{"path": str(inputs / "sft.jsonl"), "type": "alpaca"}], "dataset_num_proc": 1}
    config |= {"optimizer": "adamw_torch", "dataloader_num_workers": 0}
    if job.has_lora:
        config |= {"adapter": "lora", "lora_r": 8, "lora_alpha": 16, "lora_target_linear": True}
        config |= {f"lora_{part}_kernel": False for part in ("mlp", "qkv", "o")}  # they need a GPU
    if job.library == "zero3":
        config["deepspeed"] = write_zero_file(folder, overlap_comm=True, **list_stage_3_settings("", 0))
    if job.library == "fsdp2":
        config["fsdp_version"] = 2
        config["fsdp_config"] = {
            "auto_wrap_policy": "TRANSFORMER_BASED_WRAP",
            "transformer_layer_cls_to_wrap": "Qwen2DecoderLayer",
            "cpu_ram_efficient_loading": True,
            "reshard_after_forward": True,
            "state_dict_type": "FULL_STATE_DICT",
        }
    nodes = "--nnodes 2 --node_rank $NODE --nproc_per_node 2 --master_addr 127.0.0.1"
    return config, f"axolotl train job.yaml --launcher torchrun -- {nodes}"


def write_config(job, inputs, folder, **changed):
    configure = {
        "llamafactory": configure_llamafactory,
        "swift": configure_swift,
        "axolotl": configure_axolotl,
    }
    config, command = configure[job.framework](job, inputs, folder)
    steps = {"max_steps": job.steps, "gradient_accumulation_steps": 2 if job.library == "zero2" else 1}
    (folder / "job.yaml").write_text(yaml.dump(config | steps | changed))
    return command

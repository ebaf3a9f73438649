"""Workers that meet as if they had been launched on two hosts, with a model and a crash."""

import os

import peft

from hf_decentral.utils.launched import LaunchInfo
from tests.features.elastic import hosts
from tests.trainer import runs


def lora_model():
    config = peft.LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True, task_type="CAUSAL_LM")
    return peft.get_peft_model(runs.model(n_embd=64), config)


def as_launched(rank, store, **more):
    hosts.start_lighthouse(rank, store, heartbeat_timeout=2)
    info = LaunchInfo(["alpha", "beta"], [1, 1], rank, **more)
    os.environ.update(info.to_environment(), DECENTRAL_SLOTS="2")


def meet(rank, store, name):
    store.set(f"{name} {rank}", "")
    store.wait([f"{name} 0", f"{name} 1"])


class Crash(Exception):
    pass

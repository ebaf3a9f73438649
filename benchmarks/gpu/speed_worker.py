"""A node of the part ``speed``. Its arguments are ``full`` or ``small``, and the names of runs.

All methods train the same loop under bf16 autocast, on one batch of random tokens. Gossip and Decent-DP step
with their own AccumAdamW, and the others with fused AdamW.
"""

from __future__ import annotations

import gc
import math
import re
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from accelerate import Accelerator
from torch.profiler import ProfilerActivity, profile
from transformers import AutoModelForCausalLM, GPT2Config, LlamaConfig

from benchmarks.format_work import measure_work_seconds
from benchmarks.gpu.parts import UNSHAPED
from benchmarks.gpu.speed import RATES, VARIANTS
from hf_decentral import DecentralizedPlugin
from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.sync.codecs.gradients.formats import QUANTIZED
from hf_decentral.sync.transport.collectives import WorkerPosition
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.tools.bench.baseline import tune_ddp
from hf_decentral.tools.bench.namespaces import read_host_sent_bytes, set_host_upload
from hf_decentral.tools.bench.two_gpus_worker import do_runs
from hf_decentral.tools.bench.update_check import time_updates
from hf_decentral.tools.bench.variants import LEARNING_RATE, VariantBuilderInputs, parse_variant

GPU = torch.device("cuda", 0)
GPT2 = {"vocab_size": 50304, "resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
LLAMA = {  # the sizes of Llama 3.2 1B
    "vocab_size": 128256,
    "hidden_size": 2048,
    "intermediate_size": 8192,
    "num_hidden_layers": 16,
    "num_key_value_heads": 8,
    "tie_word_embeddings": True,
}
SMALL_GPT2 = {"vocab_size": 512, "n_embd": 48, "n_layer": 1, "bos_token_id": 0, "eos_token_id": 0}
SMALL_LLAMA = {"vocab_size": 512, "hidden_size": 128, "intermediate_size": 128, "num_hidden_layers": 1}
BATCHES = {"gpt2": (30, 1024), "llama": (4, 1024), "lora": (4, 1024)}  # GPT-2's is the paper's
WARM_STEPS = 3
TIMED_SECONDS = 1.5
LONGEST_STEP_SECONDS = 5  # a link on which a method's bytes alone take longer is left out
make_adamw = partial(torch.optim.AdamW, lr=LEARNING_RATE, fused=True)
read_clock = partial(read_clock_after_device_sync, GPU)


def build_model(name: str, is_small: bool) -> Any:
    torch.manual_seed(0)
    if name == "gpt2":
        config = GPT2Config(**(GPT2 | SMALL_GPT2 if is_small else GPT2), use_cache=False)
    else:
        config = LlamaConfig(**(LLAMA | SMALL_LLAMA if is_small else LLAMA), use_cache=False)
    with GPU:
        model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16 if name == "lora" else None)
    model.loss_type = "ForCausalLM"
    if name != "lora":
        return model
    from peft import LoraConfig, get_peft_model

    return get_peft_model(model, LoraConfig(r=16, target_modules="all-linear", task_type="CAUSAL_LM"))


def time_alone(name: str, is_small: bool) -> dict[str, Any]:
    """Time the optimizers' updates and the formats' arithmetic on a model's shapes."""
    model = build_model(name, is_small)
    shapes = {key: tuple(weight.shape) for key, weight in model.named_parameters() if weight.requires_grad}
    del model
    updates = time_updates(compile_on_cpu=False, shapes=list(shapes.values()))
    seconds = {
        "fused_adamw": updates.adamw,
        "accumadam": updates.alone,
        "accumadam_and_average": updates.fused,
        "unfused_accumadam_and_average": updates.unfused,
    }
    position = WorkerPosition(host=0, hosts=2)
    for averaging in ("bf16", *QUANTIZED):
        seconds[averaging] = measure_work_seconds(shapes, averaging, position, GPU)
    return {
        f"{name}-alone-{what}": {"ms": 1000 * taken, "over_adamw": taken / updates.adamw}
        for what, taken in seconds.items()
        if taken is not None
    }


def time_beside_waiting_nccl(name: str) -> dict[str, Any]:
    """Time node 0's passes with and without a collective that waits for node 1, which is idle. Collective."""
    store = dist.distributed_c10d._get_default_store()
    message = torch.zeros(1 << 24, device=GPU)
    dist.all_reduce(message)
    if dist.get_rank() == 1:
        store.wait(["passes timed"])
        dist.all_reduce(message, async_op=True).wait()
        return {}
    model = build_model(name, is_small=False)
    tokens = torch.randint(model.config.vocab_size, BATCHES[name], device=GPU)

    def time_passes() -> float:
        began = read_clock()
        for _ in range(WARM_STEPS):
            with torch.autocast("cuda", torch.bfloat16):
                loss = model(input_ids=tokens, labels=tokens).loss
            loss.backward()
        return 1000 * (read_clock() - began) / WARM_STEPS

    time_passes()
    alone = time_passes()
    work = dist.all_reduce(message, async_op=True)
    beside = time_passes()
    store.set("passes timed", "")
    work.wait()
    return {f"{name}-passes-beside-waiting-nccl": {"ms": beside, "over_alone": beside / alone}}


def agree_on_largest(value: float) -> float:
    values = torch.tensor([value], device=GPU)
    dist.all_reduce(values, dist.ReduceOp.MAX)
    return float(values)


def time_steps(step: Callable[[], None], seconds: float) -> dict[str, float]:
    """Return the time and the bytes of a step, from about so many seconds of them."""
    agree_on_largest(0)
    began = read_clock()
    step()  # what it waits for was sent at the last bandwidth
    steps = math.ceil(seconds / agree_on_largest(read_clock() - began))
    sent = read_host_sent_bytes()
    began = read_clock()
    for _ in range(steps):
        step()
    taken = read_clock() - began
    sent = read_host_sent_bytes() - sent
    return {"step_ms": 1000 * agree_on_largest(taken) / steps, "sent_mb": sent / steps / 1e6}


def count_kernels(step: Callable[[], None]) -> int:
    with profile(activities=[ProfilerActivity.CUDA]) as profiler:
        step()
        read_clock()
    return sum(event.device_type == torch.autograd.DeviceType.CUDA for event in profiler.events())


def read_peak_host_bytes() -> int:
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1])


def time_method(name: str, method: str, rates: list[str], is_small: bool) -> dict[str, Any]:
    """Train with a method, and return its figures at each bandwidth. Collective."""
    torch._C._host_emptyCache()
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak of resident memory
    torch.cuda.reset_peak_memory_stats()
    leftover = torch.cuda.memory_allocated()
    model = build_model(name, is_small)
    torch.manual_seed(dist.get_rank())
    tokens = torch.randint(model.config.vocab_size, (2, 16) if is_small else BATCHES[name], device=GPU)
    set_host_upload(rates[0].replace("unshaped", UNSHAPED))
    agree_on_largest(0)

    began = read_clock()
    plugin = None
    if method == "auto":
        accelerator = Accelerator()
        tune_ddp(accelerator)
        plugin = DecentralizedPlugin(method="auto").attach(accelerator)
        module, optimizer = accelerator.prepare(model, make_adamw(model.parameters()))
        backward = accelerator.backward
    else:
        variant = parse_variant(VARIANTS[method])
        inputs = VariantBuilderInputs(model, make_adamw, variant.argument, 1, 2, accumadam=True)
        wrapped = variant.entry.make(inputs)
        module = wrapped.module
        optimizer = wrapped.optimizer
        backward = torch.Tensor.backward

    def step() -> None:
        with torch.autocast("cuda", torch.bfloat16):
            loss = module(input_ids=tokens, labels=tokens).loss
        backward(loss)
        if optimizer is not None:  # Decent-DP steps during backward
            optimizer.step()
            optimizer.zero_grad()

    while plugin and not (plugin.handler.state.choice and plugin.handler.state.choice.is_final):
        step()
    for _ in range(1 if plugin else WARM_STEPS):
        step()
    start_seconds = read_clock() - began

    rows: dict[str, Any] = {}
    sent_bits = 0.0
    for rate in rates:
        bandwidth = rate.replace("unshaped", UNSHAPED)
        if sent_bits / parse_bit_rate(bandwidth) <= LONGEST_STEP_SECONDS:
            set_host_upload(bandwidth)
            rows[f"{name}-{method}-{rate}"] = figures = time_steps(step, 0.01 if is_small else TIMED_SECONDS)
            sent_bits = agree_on_largest(8e6 * figures["sent_mb"])
        else:
            rows[f"{name}-{method}-{rate}"] = {}
    set_host_upload(UNSHAPED)
    common = {
        "start_s": start_seconds,
        "kernels": None if is_small else count_kernels(step),  # virtual GPUs have no profiler
        "gpu_gb": (torch.cuda.max_memory_allocated() - leftover) / 1e9,
        "host_gb": read_peak_host_bytes() / 1e9,
    }
    if plugin:
        state = plugin.handler.state
        common |= {"choice": state.choice.averaging, "printed_ms": 1000 * state.choice.step_seconds}
        common["found_gbit"] = state.link.bits_per_second / 1e9
        plugin.handler.close()
        accelerator.free_memory()
    else:
        wrapped.finish_transfers()
        wrapped.close()
    return {row: figures and figures | common for row, figures in rows.items()}


def do_run(is_small: bool, run_name: str) -> dict[str, Any]:
    name, method, *rate = run_name.split("-")
    gc.collect()
    torch.cuda.empty_cache()
    began = time.monotonic()
    if method == "alone":
        rows = time_alone(name, is_small)
    elif method == "waiting":
        rows = time_beside_waiting_nccl(name)
    else:
        rates = RATES[:1] if method == "none" else RATES
        rows = time_method(name, method, rate or list(rates), is_small)
    print(f"{run_name} took {time.monotonic() - began:.1f} s")
    return rows


if __name__ == "__main__":
    do_runs(sys.argv[2:], partial(do_run, sys.argv[1] == "small"))

"""Measure how much faster than one machine the demo's two machines could be, on these cores and its link.

    python benchmarks/demo_limits.py

Each control takes the steps of the demo's model in plain torch, and sends a method's bytes as early as that
method allows. It quantizes and averages nothing, so no implementation of the method can be faster.
This package's streamed gossip takes its turns between them, so that it meets the same speed of the cores.
"""

from __future__ import annotations

import argparse
import logging
import os
import statistics
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import torch
import torch.distributed as dist
from accelerate import Accelerator
from torch import Tensor
from transformers import GPT2Config, GPT2LMHeadModel

from hf_decentral import DecentralizedPlugin
from hf_decentral.job.planner.stream import count_model_payload_bytes
from hf_decentral.sync.codecs.gradients.formats import build_format
from hf_decentral.sync.codecs.gradients.tiles import compute_bits_per_element
from hf_decentral.tools.bench.allocator import keep_freed_memory
from hf_decentral.tools.bench.cores import pin_to_one_core
from hf_decentral.tools.bench.launch import exit_on_signals, run_workers
from hf_decentral.tools.experiments.launchers import emulate_hosts
from hf_decentral.utils.files import read_config_dict

RECIPE = read_config_dict(Path(__file__).resolve().parents[1] / "scripts" / "recipes" / "gpt2_tiny.yaml")
VOCABULARY = int(RECIPE["tokenizer"].removeprefix("bpe:"))
GLOBAL_BATCH = 32
PERIOD = 8  # of the stream, where the demo chooses 5 to 8 on our cores
STEPS = 10  # of one control, before the next takes its turn


def build_model() -> GPT2LMHeadModel:
    """Return a GPT-2 of the demo's size."""
    sizes = {name: RECIPE[name] for name in ("n_layer", "n_head", "n_embd")}
    dropouts = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
    config = GPT2Config(
        vocab_size=VOCABULARY,
        n_positions=RECIPE["block_size"],
        bos_token_id=0,
        eos_token_id=0,
        **sizes,
        **dropouts,
    )
    model = GPT2LMHeadModel(config)
    model.loss_type = "ForCausalLM"  # what transformers falls back to, with a warning
    return model


class Controls:
    """Two steps of each control, on one of two workers."""

    def __init__(self) -> None:
        self._model = build_model()
        self._optimizer = torch.optim.AdamW(self._model.parameters(), fused=True)
        self._tokens = torch.randint(VOCABULARY, (GLOBAL_BATCH, RECIPE["block_size"]))
        self._peer = 1 - dist.get_rank()
        self._weights = torch.zeros(self._model.num_parameters())
        shapes = {name: parameter.shape for name, parameter in self._model.named_parameters()}
        self._bits = compute_bits_per_element(shapes, 2, build_format("int4"), on_cpu=True)
        payload_bytes = count_model_payload_bytes(list(shapes.values()))
        self._fragment = torch.zeros(payload_bytes // PERIOD, dtype=torch.uint8)
        self._in_flight: list[dist.Work] = []

    def _take_step(self, samples: int = GLOBAL_BATCH // 2, waits: bool = False) -> None:
        tokens = self._tokens[:samples]
        self._model(input_ids=tokens, labels=tokens).loss.backward()
        if waits:
            self._wait()
        torch.nn.utils.clip_grad_norm_(self._model.parameters(), RECIPE["clip"])
        self._optimizer.step()
        self._optimizer.zero_grad()

    def _receive(self, like: Tensor, tag: int = 0) -> None:
        self._in_flight.append(dist.irecv(torch.empty_like(like), self._peer, tag=tag))

    def _send(self, message: Tensor, tag: int = 0) -> None:
        self._in_flight.append(dist.isend(message, self._peer, tag=tag))

    def _wait(self) -> None:
        while self._in_flight:
            self._in_flight.pop().wait()

    def train_alone(self) -> None:
        """Take the whole batch on one core, while the other is idle."""
        if dist.get_rank() == 0:
            self._take_step(GLOBAL_BATCH)
            self._take_step(GLOBAL_BATCH)

    def send_nothing(self) -> None:
        """Take half of the batch on each core."""
        self._take_step()
        self._take_step()

    def send_four_bits(self) -> None:
        """Send each matrix's share of the quantized bytes as soon as its gradient is complete."""
        matrices = [parameter for parameter in self._model.parameters() if parameter.dim() > 1]
        messages = [torch.zeros(int(p.numel() * self._bits / 8), dtype=torch.uint8) for p in matrices]
        with ExitStack() as hooks:
            for tag, matrix in enumerate(matrices):
                hook = matrix.register_post_accumulate_grad_hook(
                    lambda _, tag=tag: self._send(messages[tag], tag)
                )
                hooks.callback(hook.remove)
            for _ in range(2):
                for tag, message in enumerate(messages):
                    self._receive(message, tag)
                self._take_step(waits=True)

    def send_weights(self) -> None:
        """Send the weights in one of two steps, as the paper's gossip does on two machines."""
        self._receive(self._weights)
        dist.barrier()  # or gloo's notice of the receive would queue behind the peer's weights
        self._send(self._weights)
        self._take_step(waits=True)
        self._take_step()

    def send_fragments(self) -> None:
        """Send a fragment of streamed gossip in each step, and wait for both after the second."""
        for step in range(2):
            self._receive(self._fragment, step)
            self._send(self._fragment, step)
            self._take_step(waits=step == 1)


def prepare_package_gossip() -> Callable[[], None]:
    """Return a function that takes two steps of streamed gossip with AccumAdam, through the plugin."""
    # Its report would count the controls' turns as its steps.
    logging.getLogger("hf_decentral").setLevel(logging.INFO)
    warnings_only = logging.StreamHandler()
    warnings_only.setLevel(logging.WARNING)
    logging.basicConfig(handlers=[warnings_only])
    accelerator = Accelerator(cpu=True)
    plugin = DecentralizedPlugin("complete", averaging=f"stream({PERIOD}, 2)", hosts="1,1").attach(
        accelerator
    )
    model = build_model()
    model, optimizer = accelerator.prepare(model, plugin.optimizer(model, "accumadamw", lr=1e-3))
    tokens = torch.randint(VOCABULARY, (GLOBAL_BATCH // 2, RECIPE["block_size"]))

    def take_steps() -> None:
        for _ in range(2):
            accelerator.backward(model(input_ids=tokens, labels=tokens).loss)
            accelerator.clip_grad_norm_(model.parameters(), RECIPE["clip"])
            optimizer.step()
            optimizer.zero_grad()

    return take_steps


def time_step(control: Callable[[], None]) -> float:
    """Return the mean seconds of a control's step, until both workers have ended."""
    dist.barrier()
    began = time.perf_counter()
    for _ in range(STEPS // 2):
        control()
    dist.barrier()
    return (time.perf_counter() - began) / STEPS


def run_worker(turns: int) -> None:
    """Time the controls in turn, since the speed of cores drifts, and print their medians."""
    pin_to_one_core()
    torch.set_num_threads(1)
    keep_freed_memory(2**30)
    dist.init_process_group("gloo")
    controls = Controls()
    named = {
        "one machine": controls.train_alone,
        "nothing sent": controls.send_nothing,
        "4 bits": controls.send_four_bits,
        "plain gossip": controls.send_weights,
        "streamed gossip": controls.send_fragments,
        "this package": prepare_package_gossip(),
    }
    for control in named.values():  # warms up
        control()
    rounds = [{name: time_step(control) for name, control in named.items()} for _ in range(turns)]
    if dist.get_rank() == 0:
        print_medians(rounds)


def print_medians(rounds: list[dict[str, float]]) -> None:
    """Print each control's step, and how close the package comes to the control that it follows."""
    for name in rounds[0]:
        seconds = statistics.median(times[name] for times in rounds)
        gains = sorted(times["one machine"] / times[name] for times in rounds)
        print(
            f"{name:16} {seconds:.3f} s a step, {statistics.median(gains):.2f} times one machine's steps "
            f"({gains[0]:.2f} to {gains[-1]:.2f})"
        )
    shares = sorted(times["streamed gossip"] / times["this package"] for times in rounds)
    print(
        f"This package takes {statistics.median(shares):.1%} of its control's steps "
        f"({shares[0]:.0%} to {shares[-1]:.0%})."
    )


def main() -> None:
    """Start a worker on each of two emulated machines, or be one of them."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--link", default="100mbit", help="bandwidth of each machine's link")
    parser.add_argument("--turns", type=int, default=5, help="how often each control is timed")
    arguments = parser.parse_args()
    if "RANK" in os.environ:
        run_worker(arguments.turns)
        return
    with exit_on_signals(), ExitStack() as stack:
        run_workers(emulate_hosts(stack, arguments.link, 2), 1, [sys.executable, *sys.argv])


if __name__ == "__main__":
    main()

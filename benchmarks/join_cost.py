"""Memory and time of sending GPT-2 124M with Adam to a joining host. Linux.

python benchmarks/join_cost.py [--processes 2]

A peak is the state that the process held before, plus the largest growth of its resident memory.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import re
import subprocess
import sys
import threading
import time
from pathlib import Path

import torch
from accelerate import Accelerator
from transformers import GPT2Config, GPT2LMHeadModel

from hf_decentral import DecentralizedPlugin
from hf_decentral.job.elastic.lighthouse import serve_lighthouse


def read_memory(field: str) -> int:
    """Return a field of this process's status in bytes."""
    return 1024 * int(re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[0])


def list_state(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    """Return the weights and Adam's tensors."""
    return [*model.parameters(), *(t for moments in optimizer.state.values() for t in moments.values())]


def watch_pauses(pauses: list[float]) -> None:
    """Record how long a thread, such as the heartbeat's, waits for its turn."""
    while True:
        before = time.monotonic()
        time.sleep(0.01)
        pauses.append(time.monotonic() - before)


def run_host(lighthouse: str, slot: int) -> None:
    """Join a run of two hosts, in which slot 0 has taken a step and so is the donor."""
    torch.manual_seed(slot)
    model = GPT2LMHeadModel(GPT2Config())
    optimizer = torch.optim.Adam(model.parameters())
    if slot == 0:
        model(tokens := torch.arange(8)[None], labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    accelerator = Accelerator(cpu=True)
    plugin = DecentralizedPlugin("allreduce", lighthouse=lighthouse, slot=slot, slots=2, comm_timeout=300)
    plugin.attach(accelerator)
    accelerator.prepare(model, optimizer)
    held, pauses = sum(t.nbytes for t in list_state(model, optimizer)), [0.0]
    threading.Thread(target=watch_pauses, args=(pauses,), daemon=True).start()
    ctypes.CDLL(None).malloc_trim(0)  # or freed memory would hide growth
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before, began = read_memory("VmRSS"), time.monotonic()
    for _ in plugin.steps(2, start=1 - slot):
        peak, seconds = held + read_memory("VmHWM") - before, time.monotonic() - began
        state = list_state(model, optimizer)
        size, checksum = sum(t.nbytes for t in state), sum(float(t.detach().sum()) for t in state)
        print(
            f"{('donor', 'joiner')[slot]}, process {accelerator.process_index}: state {size / 1e6:.0f} MB, "
            f"peak {peak / 1e6:.0f} MB ({peak / size:.2f} x), {seconds:.1f} s with the wait for the other, "
            f"longest pause of a thread {max(pauses):.2f} s, checksum {checksum:.3f}",
            flush=True,
        )


def main() -> None:
    """Start a lighthouse and two hosts."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--processes", type=int, default=1, help="of each host")
    parser.add_argument("--host", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.host:
        run_host(args.host[0], int(args.host[1]))
        return
    torchrun = ["-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={args.processes}"]
    command = [sys.executable, *(torchrun if args.processes > 1 else []), __file__, "--host"]
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    with serve_lighthouse("127.0.0.1:0", heartbeat_timeout=10) as lighthouse:
        hosts = [subprocess.Popen([*command, lighthouse, slot], env=environment) for slot in "01"]
        sys.exit(max(abs(host.wait()) for host in hosts))


if __name__ == "__main__":
    main()

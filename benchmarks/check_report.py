"""Hold the closing report against the kernel's byte counter, a known rate, a slow host and real DDP.

    sudo python benchmarks/check_report.py --link 50mbit --workers 1,1

Hosts are network namespaces. The model has 1.05 M parameters, and sleeps instead of computing, so that the
number of cores does not matter: 0.2 s a step, and twice that on host 1 in the last two runs.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from typing import Any

import torch
from accelerate import Accelerator
from torch import Tensor, nn

from hf_decentral import DecentralizedPlugin
from hf_decentral.tools.bench.namespaces import DEVICE, NamespaceHosts, read_host_sent_bytes

STEPS, LAYERS, WIDTH, SECONDS = 13, 4, 512, 0.2
RUNS = (  # topology, averaging, and how many times as long host 1 computes
    ("allreduce", "plain", 1),
    ("allreduce", "int4", 1),
    ("aer", "plain", 1),
    ("allreduce", "plain", 2),
    ("allreduce", "int4", 2),
)


class Sleeper(nn.Linear):
    """A layer that sleeps, and twice as long in backward."""

    seconds = 0.0

    def forward(self, x: Tensor) -> Tensor:
        """Return the layer's output."""
        time.sleep(self.seconds / 3)
        y = super().forward(x).tanh()
        y.register_hook(lambda _: time.sleep(2 * self.seconds / 3))  # type: ignore[no-untyped-call]
        return y


def train(topology: str, averaging: str, slowdown: int) -> None:
    """Train a few steps; print the report, and what the kernel has counted."""
    accelerator = Accelerator(cpu=True)
    plugin = DecentralizedPlugin(topology, averaging=averaging).attach(accelerator)
    Sleeper.seconds = SECONDS / LAYERS * (slowdown if os.environ["GROUP_RANK"] == "1" else 1)
    model: Any = nn.Sequential(*(Sleeper(WIDTH, WIDTH) for _ in range(LAYERS)))
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.01))
    counts = []
    for step in range(STEPS):
        accelerator.backward(model(torch.randn(4, WIDTH)).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        if step in (0, STEPS - 1) and accelerator.is_local_main_process:
            counts.append(read_host_sent_bytes())
    plugin.report.finish()
    sent = [(own[1] - own[0]) / (STEPS - 1) for own in plugin.handler.gather(counts) if own]
    if accelerator.is_main_process:
        print(f"  kernel    {sum(sent) / len(sent) / 1e6:.3f} MB per host and step\n", file=sys.stderr)
    accelerator.free_memory()


def launch(link: str, workers: list[str]) -> int:
    """Start this script on each host, and return the worst exit status."""
    with NamespaceHosts([link] * len(workers)) as hosts:
        torchrun = [sys.executable, "-m", "torch.distributed.run", f"--nnodes={len(workers)}"]
        torchrun += [f"--master-addr={hosts.get_ip_address(0)}", "--master-port=29500"]
        environment = os.environ | {"GLOO_SOCKET_IFNAME": DEVICE, "OMP_NUM_THREADS": "1"}
        commands = [
            hosts.wrap_command(
                host, [*torchrun, f"--node-rank={host}", f"--nproc-per-node={count}", __file__]
            )
            for host, count in enumerate(workers)
        ]
        launchers = [subprocess.Popen(command, env=environment) for command in commands]
        return max(abs(launcher.wait()) for launcher in launchers)


def main() -> None:
    """Launch the hosts, or train as one of their workers."""
    if "RANK" in os.environ:
        for run in RUNS:
            train(*run)
        torch.distributed.destroy_process_group()
        return
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--link", default="50mbit", help="rate of each host's link")
    parser.add_argument("--workers", default="1,1", help="workers of each host")
    options = parser.parse_args()
    sys.exit(launch(options.link, options.workers.split(",")))


if __name__ == "__main__":
    main()

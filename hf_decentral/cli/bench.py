"""``hf-decentral bench``: measure step time, traffic, wait time and memory of data-parallel methods."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from typing import Any

import typer
from typer.core import TyperCommand

from hf_decentral.cli.app import add_command
from hf_decentral.tools.bench.settings import BenchmarkSettings


class SpaceSeparatedListCommand(TyperCommand):
    """A command that also accepts space-separated lists, as in ``--variants ddp aer``."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Join space-separated values with commas, then parse as usual."""
        words: list[str] = []
        end = args.index("--") if "--" in args else len(args)  # the rest belongs to a script
        for word in args[:end]:
            if len(words) > 1 and not (word.startswith("-") or words[-1].startswith("-")):
                words[-1] += f",{word}"
            else:
                words.append(word)
        return super().parse_args(ctx, words + args[end:])


@dataclass
class BenchCommand(BenchmarkSettings):
    """Measure step times and compare them with DDP, on slow links, on loopback, or in a launched run.

    Reports step time, bytes sent, wait time and memory. All methods share one run, in alternating blocks.
    Without a launcher the workers are started locally, on shaped network namespaces or on loopback; under
    torchrun or accelerate launch the workers of that run are measured.

    Compare with ddp_tuned, since a small model hardly overlaps in DDP's default buckets. ddp_powersgd:4 sets
    PowerSGD's rank, and post_local_sgd:8 a period. hsdp and +fsdp shard inside each host, and +whole sends
    one bucket. decent_dp is the package of the paper's authors, if it is installed.
    Formats below 4 bits need --shapes real or scaled. Without netem, --latency uses a relay that cannot fill
    a fast link.
    allreduce+auto needs about --warmup 40 to make its choice.

    The columns, with their keys in --json:

    "step, ms" (step_seconds) is the slowest worker's median over blocks; low and high are its quartiles.
    "DDP / it" (ratio_to_ddp) is above 1 if it beats DDP. "it / compute" (ratio_to_compute) compares with the
    variant none, and "it / limit" (ratio_to_limit) with computing or sending, whichever takes longer.

    "sent, MB" (sent_bytes) is a step's traffic of the host that sends most, with framing on emulated links;
    under NCCL only our variants count it. "waited, ms" (waited_seconds) is that of the worker that waits
    longest. "hidden" (hidden_share) is the share of the sending time in which no worker waited.

    "extra, MB" (extra_memory_bytes) is the peak memory above none, too small to see below 50 MB of
    parameters. With --memory it is "extra / parameters" (memory_above_local).

    "it / Decent-DP" (ratio_to_decent_dp) compares the step with the first decent_dp. With --accumadam on
    CPUs, "update, ms" (update_seconds) is the processor time in which worker 0 averages, updates and starts
    sending. "/ AdamW" (update_ratio_to_adamw) and "/ Decent-DP" (update_ratio_to_decent_dp) compare it.
    """

    def run(self) -> None:
        """Run the benchmark and print its results."""
        self.check()
        from hf_decentral.tools.bench.app import main

        main(self, sys.argv[1:])


def register_command(app: typer.Typer) -> None:
    """Add the ``bench`` subcommand to ``app``, with a parser that accepts space-separated lists."""
    add_command(app, "bench", BenchCommand, cls=SpaceSeparatedListCommand)

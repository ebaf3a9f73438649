"""Time a step's exchange without training: over one connection and several, tunnelled and direct.

    python -m benchmarks.bare_exchange [--loss 0.001 0] [--connections 1 auto] [--routes tunnel]

Two emulated machines send each other a burst of chunks, then leave the link idle. Needs root, iproute2,
nftables and sshd.
"""

from __future__ import annotations

import argparse
import sys
import time
from itertools import product
from statistics import mean, median

import torch
import torch.distributed as dist

from hf_decentral.sync.transport.link.channel import Channel
from hf_decentral.sync.transport.link.core import Link
from hf_decentral.utils.launched import read_launch_info

MARK = "result: "
WARMUP = 3  # bursts


def exchange(options: argparse.Namespace) -> None:
    """Run the bursts as a worker, and print the times of the slower side."""
    dist.init_process_group("gloo")
    channel, peer = (
        Channel(Link.open(dist.new_group()), compresses=read_launch_info().compresses),
        1 - dist.get_rank(),
    )
    size = int(options.megabytes * 1e6 / options.chunks)
    sent, received = torch.randint(256, (2, options.chunks, size), dtype=torch.uint8)
    times = torch.zeros(WARMUP + options.bursts)
    for burst in range(len(times)):
        start = torch.tensor(time.time() + options.pause, dtype=torch.float64)  # both have one clock
        dist.all_reduce(start, dist.ReduceOp.MAX)
        time.sleep(max(0.0, start.item() - time.time()))
        pairs = zip(sent, received, strict=True)
        for transfer in [channel.start([(peer, other)], [(peer, own)]) for own, other in pairs]:
            transfer.wait()
        channel.post_receives_for_next_step()
        times[burst] = time.time() - start.item()
    dist.all_reduce(times, dist.ReduceOp.MAX)
    info, seconds = read_launch_info(), times[WARMUP:].tolist()
    print(
        f"{MARK}{info.connections:2} connections: mean {mean(seconds):.2f} s "
        f"({8 * options.megabytes / mean(seconds):.0f} Mbit/s), median {median(seconds):.2f} s, "
        f"first {times[0]:.2f} s; the link test read {info.link / 1e6:.0f} Mbit/s and {info.loss:.2%}"
    )


def compare(options: argparse.Namespace) -> None:
    from benchmarks.benchmark_remote import open_pair  # the workers need none of its imports

    for loss, route, count in product(options.loss, options.routes, options.connections):
        with open_pair(options, options.link, options.round_trip, loss, options.uplink) as pair:
            pair.allow("accept")
            flags = [f"--{route}", *[f"--connections={count}"] * (count != "auto")]
            output = pair.run([*pair.make_launch(*flags), __file__, "--worker", *sys.argv[1:]])
        result = next(line for _, line in output.lines if line.startswith(MARK)).removeprefix(MARK).rstrip()
        (started,) = output.find_times("Starting 1 worker")
        print(f"loss {loss:.2%}, {route:9} {result}; workers start at {started:.1f} s", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--link", default="100mbit")
    parser.add_argument("--uplink", default="", help="the first machine's rate of sending; default: --link")
    parser.add_argument("--round_trip", type=float, default=0.05, help="seconds")
    parser.add_argument("--loss", type=float, nargs="+", default=[0.001, 0.0])
    parser.add_argument("--routes", nargs="+", default=["tunnel", "no-tunnel"])
    parser.add_argument("--connections", nargs="+", default=["1", "auto"])
    parser.add_argument("--megabytes", type=float, default=5.2, help="of a burst, each way")
    parser.add_argument("--chunks", type=int, default=10)
    parser.add_argument("--bursts", type=int, default=12)
    parser.add_argument("--pause", type=float, default=1.5, help="seconds between two bursts")
    parser.add_argument("--launch_flags", default="")
    parser.add_argument("--verbose", action="store_true", help="show the runs' output, with times")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    (exchange if options.worker else compare)(options)


if __name__ == "__main__":
    main()

"""The settings of the benchmark and the calibration: a dataclass for each, whose fields are its flags."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from itertools import product

from hf_decentral.errors import SettingsError, out_of_range_error, unknown_name_error
from hf_decentral.job.config.options import option
from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.sync.codecs.gradients.formats import QUANTIZED
from hf_decentral.tools.bench.namespaces import MAX_HOSTS
from hf_decentral.utils.names import NameRegistry, split_outside_parentheses

MODELS: NameRegistry[tuple[int, ...]] = NameRegistry(
    "model",
    {
        "gpt2-nano": (1, 32, 1, 2048, 1),
        "gpt2-tiny": (4, 256, 4, 2048, 1),
        "gpt2-small": (12, 768, 12, 50257, 1024),
        "gpt2-medium": (24, 1024, 16, 50257, 1024),
        "gpt2-large": (36, 1280, 20, 50257, 1024),
        "gpt2-xl": (48, 1600, 25, 50257, 1024),
        "resnet-50": (),
    },
)
"""For each GPT-2: layers, width, heads, vocabulary size and minimum number of positions."""

SHAPES = ("uniform", "real", "scaled")
_DEFAULT_VARIANTS = "none,ddp,ddp_tuned,aer,complete"


@dataclass
class WorkloadSettings:
    """The model and the hosts to measure on, shared by the benchmark and the calibration."""

    hosts: int | None = option(
        "Number of hosts; 4 if left out. Under a launcher (RANK is set): leave it out.", None
    )
    workers_per_host: int | None = option("Workers of each host; 1 if left out.", None)
    link: str = option(
        "Bandwidth of each host's link in both directions, such as 200mbit or 1gbit: every host is then a "
        "network namespace (needs root and iproute2). none: plain processes on loopback. Under a launcher "
        "nothing is shaped, and this names the real network's bandwidth, for ratio_to_limit.",
        "none",
        metavar="RATE",
    )
    rate_of: str | None = option("Other bandwidths for some hosts: 2=50mbit,3=100mbit.", None, metavar="LIST")
    latency: float = option(
        "Seconds from host to host, one way, such as 0.02; needs --link.", 0.0, kw_only=True
    )
    step_seconds: float = option(
        "Emulate an accelerator: layers that sleep this long in a step, a third of it forward, the rest "
        "backward. Else --model computes; on few cores it competes with the network for them.",
        0.0,
    )
    parameter_bytes: float = option("Bytes of the emulated model's float32 parameters, such as 20e6.", 20e6)
    shapes: str = option(
        "Emulated parameters. uniform: 16 equal matrices, constant gradients. real: those of --model, a "
        "GPT-2, with random gradients. scaled: the same, resized to --parameter-bytes.",
        "uniform",
        kw_only=True,
    )
    model: str = option(f"One of {', '.join(MODELS.names())}; random data.", "gpt2-tiny")
    batch_size: int = option("Batch size of each worker.", 4)
    block_size: int = option("Sequence length, for GPT-2.", 64)
    slow_worker: str | None = option(
        "Only these workers are ever slow, as 3=2: worker 3 takes twice as long, in every step or at random "
        "ones with --jitter. 3 alone: as long as --slowdown says. Emulated accelerator only.",
        None,
        metavar="LIST",
    )
    jitter: float = option(
        "Chance that a worker is slow in a step, from 0 to 1; emulated accelerator only.", 0.0
    )
    slowdown: float = option("How many times longer a slow step computes.", 1.3)
    seed: int = option("Seed of weights, data and slow steps.", 0)
    apart: bool = False  # these three are flags of a benchmark only
    memory: bool = False
    accumadam: bool = field(default=False, kw_only=True)

    def check(self) -> None:
        """Raise for settings that can be found invalid without starting workers."""
        for name, (low, high) in _RANGES.items():
            value = getattr(self, name, None)
            if value is not None and not low <= value <= high:
                expected = f"{low:g} or more" if high == math.inf else f"a number from {low:g} to {high:g}"
                flag = f"--{name.replace('_', '-')}"
                raise out_of_range_error(flag, value, expected, "choose one of those")
        for flag, given in (("--jitter", self.jitter > 0), ("--slow-worker", bool(self.slowdown_by_rank))):
            if given and not self.step_seconds:
                raise SettingsError(
                    f"{flag} was given without --step-seconds",
                    "only the emulated accelerator can compute more slowly on purpose",
                    f"add --step-seconds 0.1 or another time, or leave {flag} out",
                )
        parse_bit_rate(self.link)
        if not self.step_seconds:
            MODELS[self.model]  # raises for an unknown name
        if self.latency and self.link == "none":
            raise SettingsError(
                f"--latency {self.latency:g} was given without --link",
                "only the links of hosts that are emulated here can be delayed",
                "add a bandwidth such as --link 1gbit, or leave --latency out",
            )
        if self.shapes not in SHAPES:
            raise unknown_name_error("--shapes", self.shapes, SHAPES)
        if self.shapes != "uniform" and not ((self.step_seconds or self.memory) and MODELS[self.model]):
            raise SettingsError(
                f"--shapes {self.shapes} was given with {self.model}, --step-seconds {self.step_seconds:g}",
                "it gives the emulated accelerator the shapes of a GPT-2",
                "add for example --model gpt2-small --step-seconds 0.2, or leave --shapes out",
            )

    @property
    def workers(self) -> tuple[int, int]:
        """The pair of the number of hosts and the workers per host, for a run that starts its own workers."""
        return self.hosts or 4, self.workers_per_host or 1

    @property
    def slowdown_by_rank(self) -> dict[int, float]:
        """The emulated stragglers from ``--slow-worker``, as a mapping from rank to slowdown factor."""
        factors = {}
        for given in split_outside_parentheses(self.slow_worker or ""):
            worker, _, factor = given.partition("=")
            try:
                factors[int(worker)] = float(factor or self.slowdown)
            except ValueError:
                factors[-1] = 0.0
            if min(factors) < 0 or not 1 <= min(factors.values()) < math.inf:
                advice = "write for example --slow-worker 3=2: worker 3 takes twice as long"
                raise out_of_range_error(
                    "--slow-worker", given, "WORKER=FACTOR, with a factor of 1 or more", advice
                )
        return factors

    def get_link_rates(self, hosts: int) -> list[str]:
        """Return each host's link rate, from ``--link`` and ``--rate-of``."""
        rates = [self.link] * hosts
        for given in split_outside_parentheses(self.rate_of or ""):
            host, _, rate = given.partition("=")
            shaped = parse_bit_rate(self.link) is not None
            if not shaped or not host.isdecimal() or int(host) >= hosts or rate in ("", "none"):
                raise SettingsError(
                    f"--rate-of {given!r} was given",
                    f"expected HOST=RATE with a host from 0 to {hosts - 1}, such as 2=50mbit, and a --link "
                    "with a bandwidth",
                    "correct it or leave it out; all hosts then have the bandwidth of --link",
                )
            parse_bit_rate(rate)
            rates[int(host)] = rate
        return rates


_RANGES = {
    "hosts": (1, MAX_HOSTS),
    "workers_per_host": (1, math.inf),
    "step_seconds": (0, 1e3),
    "parameter_bytes": (1e3, 1e12),
    "batch_size": (1, math.inf),
    "block_size": (2, math.inf),
    "latency": (0, 1),
    "jitter": (0, 1),
    "slowdown": (1, 100),
    "blocks": (1, math.inf),
    "steps": (1, math.inf),
    "warmup": (0, math.inf),
    "memory_mb": (1, math.inf),
    "seconds": (2, 600),
}


@dataclass
class BenchmarkSettings(WorkloadSettings):
    """The flags of ``hf-decentral bench``."""

    variants: str = option(
        "Ways to train: none (no communication; always measured), ddp (default bucket), ddp:4mb, ddp_tuned "
        "(the best of some buckets, found first), ddp_fp16, ddp_bf16, hsdp, ddp_powersgd, post_local_sgd, "
        f"decent_dp:TOPOLOGY, allreduce+FORMAT ({', '.join(QUANTIZED)}), and any topology of this package, "
        "optionally followed by +AVERAGING, +whole or +fsdp: aer,'every(8, ring)',aer+int4.",
        _DEFAULT_VARIANTS,
        metavar="LIST",
    )
    blocks: int = option("Blocks of each variant; they alternate.", 9)
    steps: int = option("Timed steps per block; best a multiple of the topologies' periods.", 8)
    warmup: int = option("Untimed steps at the start of each block.", 2)
    apart: bool = option("Let gossip treat every worker as a separate host.", False)
    memory: bool = option("Measure memory and not time: SGD on --memory-mb of parameters.", False)
    time_only: bool = option(
        "For very slow links: measure no memory, and take no untimed steps but --warmup (keep 2 or more).",
        False,
        kw_only=True,
    )
    accumadam: bool = option(
        "Let gossip and decent_dp train with their own AccumAdamW, and time the updates. Ours is compiled, "
        "unless a variant ends in +unfused; the default variants then include complete+unfused. +short "
        "takes our variant for short runs. All others keep torch's fused AdamW.",
        False,
        kw_only=True,
    )
    memory_mb: int = option("MiB of parameters in that measurement.", 256)
    json: str | None = option("Write the result to this JSON file.", None, metavar="FILE")
    png: str | None = option("Plot the result to this file.", None, metavar="FILE")
    profile: str | None = option(
        "Write worker 0's Chrome trace of one extra block per variant to this folder.", None, metavar="FOLDER"
    )

    def check(self) -> None:
        """Raise for invalid settings, and if nothing is left to measure."""
        super().check()
        if self.memory and self.time_only:
            raise SettingsError(
                "--memory was given with --time-only", "each skips what the other measures", "leave one out"
            )
        if self.memory and self.accumadam:
            raise SettingsError(
                "--memory was given with --accumadam", "--memory measures SGD", "leave one out"
            )
        for name, switch in product(self.variant_names, ("+unfused", "+short")):
            if switch in name and not self.accumadam:
                raise SettingsError(
                    f"variant {name!r} was given without --accumadam",
                    f"{switch} is a switch of AccumAdam",
                    f"add --accumadam, or leave {switch} out",
                )

    @property
    def variant_names(self) -> list[str]:
        """The training methods to benchmark, without duplicates; the first is ``none``, which does not
        communicate.
        """
        asked = ("none" if name == "local" else name for name in split_outside_parentheses(self.variants))
        unfused = ["complete+unfused"] if self.accumadam and self.variants == _DEFAULT_VARIANTS else []
        return list(dict.fromkeys(["none", *asked, *unfused]))


@dataclass
class CalibrationSettings(WorkloadSettings):
    """The flags of ``hf-decentral calibrate``."""

    seconds: float = option("Approximate seconds to measure, excluding startup and warm-up.", 60.0)
    out: str = option("Write the result to this JSON file.", "cluster.json", metavar="FILE")
    force: bool = option("Write the result even if repeats differ too much.", False)

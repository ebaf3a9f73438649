"""The settings of the benchmark and the calibration: a dataclass for each, whose fields are its flags."""

from __future__ import annotations

import math
from dataclasses import dataclass

from hf_decentral.bench.namespaces import MOST_HOSTS
from hf_decentral.codecs.formats import QUANTIZED
from hf_decentral.config.options import option
from hf_decentral.errors import SettingsError, out_of_range, unknown_name
from hf_decentral.names import Table, split
from hf_decentral.timing.units import bits_per_second

MODELS: Table[tuple[int, ...]] = Table(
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
"""Of each GPT-2 its layers, width, heads, vocabulary and least number of positions."""

SHAPES = ("uniform", "real", "scaled")


@dataclass
class Settings:
    """What both measure, and where."""

    hosts: int | None = option(
        "Number of hosts; 4 if left out. Under a launcher (RANK is set): leave it out.", None, short=""
    )
    workers_per_host: int | None = option("Workers of each host; 1 if left out.", None, short="")
    link: str = option(
        "Rate of each host's link in both directions, such as 200mbit or 1gbit: every host is then a network "
        "namespace (needs root and iproute2). none: plain processes on loopback. Under a launcher nothing is "
        "shaped; there it names the network's own rate, for ratio_to_limit.",
        "none",
        metavar="RATE",
        short="",
    )
    rate_of: str | None = option(
        "Other rates for some hosts: 2=50mbit,3=100mbit.", None, metavar="LIST", short=""
    )
    latency: float = option(
        "Seconds from host to host, one way, such as 0.02; needs --link.", 0.0, kw_only=True, short=""
    )
    step_seconds: float = option(
        "Emulate an accelerator: layers that sleep this long in a step, a third of it forward, the rest "
        "backward. Else --model computes; on few cores it competes with the network for them.",
        0.0,
        short="",
    )
    parameter_bytes: float = option("Bytes of that model's float32 parameters, such as 20e6.", 20e6, short="")
    shapes: str = option(
        "That model's parameters. uniform: 16 equal matrices, constant gradients. real: those of --model, a "
        "GPT-2, with random gradients. scaled: the same, resized to --parameter-bytes.",
        "uniform",
        kw_only=True,
        short="",
    )
    model: str = option(f"One of {', '.join(MODELS.names())}; random data.", "gpt2-tiny", short="")
    batch_size: int = option("Rows of a worker's batch.", 4, short="")
    block_size: int = option("Tokens of a row, for gpt2.", 64, short="")
    slow_worker: str | None = option(
        "Only these workers are ever slow, as 3=2: worker 3 takes twice as long, in every step or at random "
        "ones with --jitter. 3 alone: as long as --slowdown says. Emulated accelerator only.",
        None,
        metavar="LIST",
        short="",
    )
    jitter: float = option(
        "Chance that a worker is slow in a step, from 0 to 1; emulated accelerator only.", 0.0, short=""
    )
    slowdown: float = option("How many times longer a slow step computes.", 1.3, short="")
    seed: int = option("Seed of weights, data and slow steps.", 0, short="")
    emulate_ms: float | None = option("Former --step-seconds, in milliseconds.", None, hidden=True, short="")
    emulate_mb: float | None = option("Former --parameter-bytes, in MB.", None, hidden=True, short="")
    apart: bool = False  # these two are flags of a benchmark only
    memory: bool = False

    def __post_init__(self) -> None:
        if self.emulate_ms is not None:
            self.step_seconds, self.emulate_ms = self.emulate_ms / 1e3, None
        if self.emulate_mb is not None:
            self.parameter_bytes, self.emulate_mb = self.emulate_mb * 1e6, None

    def check(self) -> None:
        """Refuse wrong settings, as far as they are known to be wrong without workers."""
        for name, (low, high) in _RANGES.items():
            value = getattr(self, name, None)
            if value is not None and not low <= value <= high:
                expected = f"{low:g} or more" if high == math.inf else f"a number from {low:g} to {high:g}"
                flag = f"--{name.replace('_', '-')}"
                raise out_of_range(flag, value, expected, "choose one of those")
        for flag, given in (("--jitter", self.jitter > 0), ("--slow-worker", bool(self.slow))):
            if given and not self.step_seconds:
                raise SettingsError(
                    f"{flag} was given without --step-seconds",
                    "only the emulated accelerator can compute more slowly on purpose",
                    f"add --step-seconds 0.1 or another time, or leave {flag} out",
                )
        bits_per_second(self.link)
        if not self.step_seconds:
            MODELS[self.model]  # or an error with the nearest name
        if self.latency and self.link == "none":
            raise SettingsError(
                f"--latency {self.latency:g} was given without --link",
                "only the links of hosts that are emulated here can be delayed",
                "add a rate such as --link 1gbit, or leave --latency out",
            )
        if self.shapes not in SHAPES:
            raise unknown_name("--shapes", self.shapes, SHAPES)
        if self.shapes != "uniform" and not ((self.step_seconds or self.memory) and MODELS[self.model]):
            raise SettingsError(
                f"--shapes {self.shapes} was given with {self.model}, --step-seconds {self.step_seconds:g}",
                "it gives the emulated accelerator the shapes of a GPT-2",
                "add for example --model gpt2-small --step-seconds 0.2, or leave --shapes out",
            )

    @property
    def workers(self) -> tuple[int, int]:
        """How many hosts are started without a launcher, and workers on each of them."""
        return self.hosts or 4, self.workers_per_host or 1

    @property
    def slow(self) -> dict[int, float]:
        """The workers that alone are slow, and how many times longer each of them computes."""
        factors = {}
        for given in split(self.slow_worker or ""):
            worker, _, factor = given.partition("=")
            try:
                factors[int(worker)] = float(factor or self.slowdown)
            except ValueError:
                factors[-1] = 0.0
            if min(factors) < 0 or not 1 <= min(factors.values()) < math.inf:
                advice = "write for example --slow-worker 3=2: worker 3 takes twice as long"
                raise out_of_range("--slow-worker", given, "WORKER=FACTOR, with a factor from 1 on", advice)
        return factors

    def rates(self, hosts: int) -> list[str]:
        """The rate of every host."""
        rates = [self.link] * hosts
        for given in split(self.rate_of or ""):
            host, _, rate = given.partition("=")
            shaped = bits_per_second(self.link) is not None
            if not shaped or not host.isdecimal() or int(host) >= hosts or rate in ("", "none"):
                raise SettingsError(
                    f"--rate-of {given!r} was given",
                    f"expected HOST=RATE with a host from 0 to {hosts - 1}, such as 2=50mbit, and a --link "
                    "with a rate",
                    "mend it or leave it out; all hosts then have the rate of --link",
                )
            bits_per_second(rate)
            rates[int(host)] = rate
        return rates


_RANGES = {
    "hosts": (1, MOST_HOSTS),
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
class Benchmark(Settings):
    """What ``hf-decentral bench`` measures."""

    variants: str = option(
        "Ways to train: none (no communication; always measured), ddp (default bucket), ddp:4mb, ddp_tuned "
        "(the best of some buckets, found first), ddp_fp16, ddp_bf16, hsdp, ddp_powersgd, post_local_sgd, "
        f"decent_dp:TOPOLOGY, allreduce+FORMAT ({', '.join(QUANTIZED)}), and any topology of this package, "
        "optionally followed by +AVERAGING, +whole or +fsdp: aer,'every(8, ring)',aer+int4.",
        "none,ddp,ddp_tuned,aer,complete",
        metavar="LIST",
        short="",
    )
    blocks: int = option("Blocks of each variant; they alternate.", 9, short="")
    steps: int = option(
        "Counted steps of a block; best a multiple of the period of what is compared.", 8, short=""
    )
    warmup: int = option("Steps before them in each block that are not counted.", 2, short="")
    apart: bool = option("For our variants, as if every worker had a host of its own.", False, short="")
    memory: bool = option("Measure memory and not time: SGD on --memory-mb of parameters.", False, short="")
    memory_mb: int = option("MiB of parameters in that measurement.", 256, short="")
    json: str | None = option("Write the result there.", None, metavar="FILE", short="")
    png: str | None = option("Draw the result there (needs matplotlib).", None, metavar="FILE", short="")
    profile: str | None = option(
        "For a Chrome trace of one more block of each variant, of worker 0.", None, metavar="FOLDER", short=""
    )

    @property
    def names(self) -> list[str]:
        """The variants that are asked for, each once, the unit of compute first."""
        asked = ("none" if name == "local" else name for name in split(self.variants))
        return list(dict.fromkeys(["none", *asked]))


@dataclass
class Calibration(Settings):
    """What ``hf-decentral calibrate`` measures."""

    seconds: float = option(
        "About how long to measure, without starting and the first steps.", 60.0, short=""
    )
    out: str = option("Write the result there.", "cluster.json", metavar="FILE", short="")
    force: bool = option(
        "Write it also where repeats differ too much, with its uncertainty.", False, short=""
    )

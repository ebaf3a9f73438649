"""The settings of a fault drill, and its schedule of faults."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

from hf_decentral.errors import out_of_range_error
from hf_decentral.sync.codecs.gradients.formats import FORMATS

LIGHTHOUSE = "lighthouse"
DONOR = "donor"
KINDS = {
    "kill": "kill -9 a host, the 'lighthouse', or the next 'donor' as it starts to send its state",
    "term": "SIGTERM a host",
    "stop": "SIGSTOP a host or the 'lighthouse'",
    "hang": "block a host's training thread, while its heartbeats continue",
    "cut": "drop all packets of a host or the 'lighthouse' (needs root)",
    "join": "undo the fault; a host without one starts only then",
}
MODES = ("lighthouse", "ordinary", "torchrun")


@dataclass(frozen=True)
class Fault:
    """A fault that is injected ``delay`` seconds after the first host completes ``step`` steps."""

    kind: str
    target: int | str
    step: int
    delay: float = 0.0

    @classmethod
    def parse(cls, kind: str, text: str) -> Fault:
        """Parse a fault written as ``HOST@STEP``, such as ``1@10`` for host 1 at step 10."""
        target, _, step = text.partition("@")
        names = {"kill": (LIGHTHOUSE, DONOR), "hang": ()}.get(kind, (LIGHTHOUSE,))
        if not step.isdecimal() or not (target.isdecimal() or target in names):
            raise out_of_range_error(f"--{kind}", text, "SLOT@STEP", f"write for example --{kind} 0@10")
        return cls(kind, int(target) if target.isdecimal() else target, int(step))


@dataclass
class FaultDrillSettings:
    """The settings of a fault-injection test, which are the flags of benchmarks/fault_drill.py."""

    hosts: int = field(default=3, metadata={"help": "number of slots"})
    processes: int = field(default=1, metadata={"help": "processes of each host"})
    steps: int = field(default=30, metadata={"help": "optimizer steps"})
    topology: str = field(default="allreduce", metadata={"help": "allreduce, ring, ..."})
    averaging: str = field(default="plain", metadata={"help": ", ".join(FORMATS)})
    mode: str = field(default=LIGHTHOUSE, metadata={"help": "or, to compare: ordinary, torchrun (elastic)"})
    sleep: float = field(default=0.2, metadata={"help": "seconds to sleep per step, in place of compute"})
    width: int = field(default=64, metadata={"help": "width of the one-layer GPT-2"})
    link: str = field(default="", metadata={"help": "rate of each host's link, such as 200mbit (needs root)"})
    latency: float = field(default=0.0, metadata={"help": "seconds between hosts, one way (needs root)"})
    comm_timeout: float = field(default=5.0, metadata={"help": "seconds until a silent host is dropped"})
    heartbeat_timeout: float = field(
        default=1.0, metadata={"help": "the lighthouse's heartbeat timeout, in seconds"}
    )
    random_faults: int = field(default=0, metadata={"help": "number of random faults, each undone later"})
    seed: int = field(default=0, metadata={"help": "seed of the weights, the data order and the faults"})
    faults: list[Fault] = field(default_factory=list)

    def build_fault_schedule(self) -> list[Fault]:
        """Validate the settings, and return the faults to inject in the order in which they occur."""
        least = {"hosts": 3 if self.random_faults else 1, "steps": max(1, 4 * self.random_faults), "width": 1}
        least |= {"processes": 1, "sleep": 0, "latency": 0, "random_faults": 0, "seed": 0}
        for name, bound in (*least.items(), ("heartbeat_timeout", 0.5)):
            if not getattr(self, name) >= bound:
                raise out_of_range_error(f"--{name}", getattr(self, name), f"at least {bound}", "raise it")
        if self.mode not in MODES:
            raise out_of_range_error("--mode", self.mode, ", ".join(MODES), "choose one of them")
        for fault in self.faults:
            known = fault.target < self.hosts if isinstance(fault.target, int) else self.mode == LIGHTHOUSE
            if not known or fault.step >= self.steps:
                expected = f"a slot below {self.hosts} and a step below {self.steps}"
                raise out_of_range_error(
                    f"--{fault.kind}", f"{fault.target}@{fault.step}", expected, "correct it"
                )
        return sorted(
            [*self.faults, *self._draw_random_faults()], key=lambda fault: (fault.step, fault.kind == "join")
        )

    def _draw_random_faults(self) -> list[Fault]:
        """Return a random schedule of host and coordinator failures, each followed by a recovery.

        The last host never fails, so that it runs long enough to reveal resource leaks.
        """
        draw = random.Random(self.seed)
        gap = self.steps // (self.random_faults + 1)
        faults = []
        for number in range(1, self.random_faults + 1):
            kind = draw.choice(["kill"] * 4 + ["stop", "hang"])
            slot = draw.randrange(self.hosts - 1)
            target = LIGHTHOUSE if kind == "kill" and draw.random() < 0.1 else slot
            fault = Fault(kind, target, number * gap, draw.uniform(0, self.sleep + 0.05))
            back = Fault("join", target, fault.step + draw.randint(2, max(2, gap // 3)))
            if target != LIGHTHOUSE or self.mode == LIGHTHOUSE:  # torchrun would not survive its store
                faults += [fault, back]
        return faults

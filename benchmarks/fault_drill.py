"""Train a tiny GPT-2 on several emulated hosts, inject faults, and report what they cost.

    python benchmarks/fault_drill.py --hosts 3 --kill 0@10 --steps 30 --json drill.json
    python benchmarks/fault_drill.py --topology ring --stop 1@5 --join 1@15
    python benchmarks/fault_drill.py --hosts 4 --kill 3@3 donor@5 --join 3@6

Faults may be repeated. The exit status is 1 if a host failed by itself or no host finished.

Steps mostly sleep, and hosts restart with their imports done. A --join happens early if no step completes for
comm_timeout + 8 seconds. The JSON holds:

    finished            slot, validation loss, steps and weight checksum of each host that finished
    step_seconds        the median step
    recovery_seconds    the longest time beyond that median, from the first fault on
    lost_seconds        the total of those times
    repeated_steps      steps that a host began twice
    replicas_equal      whether weights, moments and learning rate were equal on all hosts at every step
    equivalent_steps    steps in which an undisturbed run reads as many tokens
    usage               memory, threads and open files of the last host, for each quarter of the run
    events              faults and changes of the group, with their times
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import json
import multiprocessing
import os
import random
import signal
import socket
import statistics
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, field, fields
from importlib import import_module
from itertools import pairwise
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

from hf_decentral import script_patches
from hf_decentral.errors import LaunchError, exit_without_traceback, out_of_range_error
from hf_decentral.features.elastic.config import is_majority
from hf_decentral.features.elastic.lighthouse import serve_lighthouse
from hf_decentral.sync.codecs.gradients.formats import FORMATS
from hf_decentral.tools.bench.namespaces import DEVICE, NamespaceHosts
from hf_decentral.utils.files import check_writable, write_json
from hf_decentral.utils.network import split_host_port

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


_PRELOAD = [
    *("torch._dynamo", "torch.distributed.run", "transformers.models.gpt2.modeling_gpt2"),
    *("hf_decentral.script_patches.patches", "hf_decentral.trainer.trainers"),
]
_RENDEZVOUS = "is_host=0,last_call_timeout=3,keep_alive_interval=1,keep_alive_max_attempt=5"


def preload_libraries() -> None:
    """Import the training libraries once in the fork server, so that each emulated host starts within a
    second.
    """
    os.environ.setdefault("RUST_LOG", "error")
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    multiprocessing.set_forkserver_preload(_PRELOAD)


class _PartitionableNetwork(NamespaceHosts):
    def get_namespace_path(self, host: int) -> str:
        return f"/run/netns/{self._name}n{host}"

    def set_connected(self, host: int, connected: bool) -> None:
        """Attach a host to the bridge or detach it; detached, its link stays up but drops all packets."""
        bridge = ["master", f"{self._name}b"] if connected else ["nomaster"]
        self._run_in_bridge_namespace("ip", "link", "set", f"{self._name}p{host}", *bridge)


class EmulatedCluster:
    """Starts, signals and disconnects the host and coordinator processes of a fault-injection test.

    All of them are killed when the ``ExitStack`` given to it closes.
    """

    def __init__(self, drill: FaultDrillSettings, folder: Path, stack: ExitStack) -> None:
        self._drill = drill
        self._folder = folder
        self._context = multiprocessing.get_context("forkserver")
        self._network: _PartitionableNetwork | None = None
        if drill.link or drill.latency or any(fault.kind == "cut" for fault in drill.faults):
            self._network = _PartitionableNetwork([drill.link or "10gbit"] * (drill.hosts + 1), drill.latency)
            stack.enter_context(self._network)
        self.processes: dict[int | str, Any] = {}
        stack.callback(self._kill_all_processes)
        self._coordinator = f"{self._get_address(LIGHTHOUSE)}:0"

    def _kill_all_processes(self) -> None:
        for target in list(self.processes):
            self.send_signal(target, signal.SIGKILL)

    def _get_host_index(self, host_or_coordinator: int | str) -> int:
        return host_or_coordinator if isinstance(host_or_coordinator, int) else self._drill.hosts

    def _get_address(self, host_or_coordinator: int | str) -> str:
        return (
            self._network.get_ip_address(self._get_host_index(host_or_coordinator))
            if self._network
            else "127.0.0.1"
        )

    def get_log_path(self, host_or_coordinator: int | str) -> Path:
        """Return the path of an emulated host's log file."""
        return self._folder / f"{host_or_coordinator}.log"

    def start_process(self, host_or_coordinator: int | str) -> None:
        """Start the processes of an emulated host, given by its index, or of the coordinator.

        A restarted coordinator keeps its address.
        """
        if isinstance(host_or_coordinator, int):
            self._fork_process(
                host_or_coordinator,
                _run_host_training_script,
                self._drill,
                host_or_coordinator,
                self._coordinator,
                self._get_address(host_or_coordinator),
                self._folder,
            )
            return
        here, there = self._context.Pipe()
        with here:
            with there:
                self._fork_process(
                    host_or_coordinator, _run_coordinator, self._drill, self._coordinator, there
                )
            try:
                self._coordinator = here.recv_bytes().decode()
            except EOFError:
                self.processes[host_or_coordinator].join()
                raise LaunchError(
                    "the lighthouse did not start",
                    "a drill needs one",
                    self.get_log_path(host_or_coordinator).read_text().strip(),
                ) from None

    def _fork_process(self, host_or_coordinator: int | str, *call: Any) -> None:
        namespace = (
            self._network.get_namespace_path(self._get_host_index(host_or_coordinator))
            if self._network
            else ""
        )
        process = self._context.Process(
            target=_run_in_network_namespace, args=(namespace, self.get_log_path(host_or_coordinator), *call)
        )
        process.start()
        self.processes[host_or_coordinator] = process

    def send_signal(self, target: int | str, signum: signal.Signals) -> None:
        """Send a POSIX signal to all processes of an emulated host."""
        if (process := self.processes.get(target)) is None:
            return
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signum)
        if signum == signal.SIGKILL:
            process.kill()  # it may not have its own process group yet
            self.processes.pop(target).join()

    def set_connected(self, target: int | str, connected: bool) -> None:
        """Connect an emulated host to the network or disconnect it, to simulate a network partition."""
        if self._network is not None:
            self._network.set_connected(self._get_host_index(target), connected)


def _run_in_network_namespace(namespace: str, log: Path, main: Callable[..., None], *args: Any) -> None:
    os.setsid()
    gc.freeze()  # a full collection of all that was imported would stall the heartbeats
    with log.open("ab") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    if namespace:
        with open(namespace) as handle:
            if ctypes.CDLL(None, use_errno=True).setns(handle.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")
    os.environ.update(GLOO_SOCKET_IFNAME=DEVICE if namespace else "lo", CUDA_VISIBLE_DEVICES="")
    threading.Thread(target=_kill_self_when_parent_exits, daemon=True).start()
    with exit_without_traceback():
        main(*args)


def _kill_self_when_parent_exits() -> None:
    if parent := multiprocessing.parent_process():
        parent.join()
        os.killpg(os.getpid(), signal.SIGKILL)


def _run_coordinator(drill: FaultDrillSettings, bind_address: str, address_pipe: Connection) -> None:
    from hf_decentral.features.elastic.group import (
        start_tcp_store_server,  # the drill itself does without torch
    )

    with ExitStack() as stack:
        if drill.mode == LIGHTHOUSE:
            address = stack.enter_context(serve_lighthouse(bind_address, drill.heartbeat_timeout))
        else:
            _store, address = start_tcp_store_server(split_host_port(bind_address)[0])
        address_pipe.send_bytes(address.encode())
        threading.Event().wait()


def _run_host_training_script(
    drill: FaultDrillSettings, slot: int, coordinator: str, address: str, folder: Path
) -> None:
    """Run one host's training script with ``hf_decentral.run``.

    It runs under torchrun, unless the host is a single process coordinated by torchft's lighthouse.
    """
    flags = {name: getattr(drill, name) for name in ("topology", "averaging", "comm_timeout")}
    launcher = ["--rdzv-backend=c10d", "--rdzv-id=drill", f"--local-addr={address}"]
    if drill.mode == LIGHTHOUSE:
        flags |= {"lighthouse": coordinator, "slot": slot, "slots": drill.hosts}
        launcher += [f"--rdzv-endpoint={address}:0", "--rdzv-conf=is_host=1"]
    else:
        launcher += [f"--rdzv-endpoint={coordinator}", f"--rdzv-conf={_RENDEZVOUS}"]
        elastic = [f"--nnodes={drill.hosts // 2 + 1}:{drill.hosts}", "--max-restarts=1000"]
        launcher += elastic if drill.mode == "torchrun" else [f"--nnodes={drill.hosts}"]
    words = [f"--{name}={value}" for name, value in flags.items()]
    words += [
        str(Path(__file__).with_name("fault_drill_job.py")),
        str(folder),
        str(slot),
        json.dumps(asdict(drill)),
    ]
    if drill.mode == LIGHTHOUSE and drill.processes == 1:
        script_patches.main(words)
        return
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    launcher += [f"--nproc-per-node={drill.processes}", f"--log-dir={folder}", "--start-method=fork"]
    import_module("torch.distributed.run").main([*launcher, "--run-path", script_patches.__file__, *words])


Event = dict[str, Any]


def summarize_drill(drill: FaultDrillSettings, events: list[Event]) -> dict[str, Any]:
    """Summarize a fault-injection test from its events: recovery time, lost time and final losses.

    ``benchmarks/fault_drill.py --help`` explains the fields.
    """
    reports = [event for event in events if event["event"] == "step"]
    by_step: dict[int, list[Event]] = defaultdict(list)
    for event in events:
        if event["event"] in ("step", "trained"):
            by_step[event["step"]].append(event)
    firsts = [by_step[step][0] for step in sorted(by_step)]
    durations = [
        b["seconds"] - a["seconds"] - _compute_injected_pause_seconds(a, by_step[a["step"]])
        for a, b in pairwise(firsts)
    ]
    typical = statistics.median(durations) if durations else 0.0
    faults = [event for event in events if event["event"] in KINDS and event["slot"] != DONOR]
    pauses = [seconds - typical for seconds in durations[faults[0]["step"] :]] if faults else []
    taken = {(event["slot"], event["step"]) for event in reports}
    fields = ("slot", "loss", "steps", "checksum", "publishes")
    finished = [{name: event[name] for name in fields} for event in events if event["event"] == "finished"]
    # A host may finish an exchange as it fails, which the others then repeat without it.
    failing = {(event["slot"], event["step"]) for event in faults if event["event"] != "join"}
    states = {(e["step"], e["checksum"]) for e in reports if (e["slot"], e["step"]) not in failing}
    return {
        "finished": sorted(finished, key=lambda host: host["slot"]),
        "recovery_seconds": round(max([0.0, *pauses]), 3),
        "lost_seconds": round(max(0.0, sum(pauses), *pauses), 3),
        "step_seconds": round(typical, 4),
        "faults": sum(event["event"] != "join" for event in faults),
        "repeated_steps": len(reports) - len(taken),
        "equivalent_steps": round(len(taken) / drill.hosts),
        "replicas_equal": len(states) == len({step for step, _ in states}),
        "usage": _summarize_resource_usage(
            [event["usage"] for event in reports if event["slot"] == drill.hosts - 1]
        ),
        "events": [event for event in events if event["event"] not in ("step", "trained", "finished")],
        "settings": asdict(drill),
    }


def _compute_injected_pause_seconds(first_report: Event, reports: list[Event]) -> float:
    """Return the seconds for which the test itself paused a step, which do not count as recovery time."""
    answered = [event["seconds"] + event["held_seconds"] for event in reports if "held_seconds" in event]
    return float(min(answered, default=first_report["seconds"]) - first_report["seconds"])


def _summarize_resource_usage(samples: list[dict[str, int]]) -> dict[str, list[int]]:
    """Return the median resource usage in each quarter of the run."""
    if not (size := len(samples) // 4):
        return {}
    quarters = [samples[k * size : (k + 1) * size] for k in range(4)]
    return {name: [statistics.median_low(s[name] for s in part) for part in quarters] for name in samples[0]}


_SIGNALS = {"kill": signal.SIGKILL, "term": signal.SIGTERM, "stop": signal.SIGSTOP}
_LAST_STEPS = 10  # these are slowed down more and more while a host is on its way back
_HANG_SECONDS = 120.0


def run_drill(
    drill: FaultDrillSettings, show: Callable[[Event], None] = lambda event: None
) -> dict[str, Any]:
    """Run a small training while injecting the scheduled faults, and return a summary of how it recovered.

    ``show`` is called with every event except the training steps.
    """
    faults = drill.build_fault_schedule()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="drill")))
        listener = stack.enter_context(socket.create_server(str(folder / "socket"), family=socket.AF_UNIX))
        runner = _FaultInjectionRunner(drill, faults, EmulatedCluster(drill, folder, stack), show)
        runner.run(listener)
    return summarize_drill(drill, runner.events)


class _FaultInjectionRunner:
    def __init__(
        self,
        drill: FaultDrillSettings,
        faults: list[Fault],
        cluster: EmulatedCluster,
        show: Callable[[Event], None],
    ) -> None:
        self._drill = drill
        self._faults = faults
        self._cluster = cluster
        self._show = show
        self.events: list[Event] = []
        self._began = time.monotonic()
        self._step = -1
        self._step_at = 0.0
        first = {fault.target: fault.kind for fault in reversed(faults)}
        late = [slot for slot in range(drill.hosts) if first.get(slot) == "join"]
        self._down: dict[int | str, str] = dict.fromkeys(late, "kill")  # the kind of fault, by target
        self._returning: set[int | str] = {slot for slot in range(drill.hosts) if slot not in late}
        self._held: dict[Connection, Event] = {}  # reports that are not answered yet

    def _elapsed_seconds(self) -> float:
        return round(time.monotonic() - self._began, 4)

    def run(self, listener: socket.socket) -> None:
        for target in (LIGHTHOUSE, *self._returning):
            self._cluster.start_process(target)
        self._began = time.monotonic()
        connections: list[Any] = [listener]
        while self._get_live_hosts() or (self._step >= 0 and self._faults and self._faults[0].kind == "join"):
            ready: list[Any] = wait(connections, 0.02)
            for connection in ready:
                if connection is listener:
                    connections.append(Connection(listener.accept()[0].detach()))
                    continue
                try:
                    self._held[connection] = self._handle_host_report(json.loads(connection.recv_bytes()))
                except (EOFError, OSError):
                    connections.remove(connection)
            while self._faults and self._is_fault_due(self._faults[0]):
                self._inject_fault(self._faults.pop(0))
            self._resume_hosts_awaiting_reply()
            self._reap_exited_hosts()
            if problem := self._explain_stalled_training():
                self._record_event({"event": "failed", "slot": None, "message": problem})
                return

    def _get_live_hosts(self) -> list[int]:
        return [slot for slot in self._cluster.processes if isinstance(slot, int) and slot not in self._down]

    def _explain_stalled_training(self) -> str:
        idle = self._elapsed_seconds() - self._step_at - self._drill.comm_timeout - self._drill.sleep
        if (
            idle > 10
            and not is_majority(self._get_live_hosts(), self._drill.hosts)
            and 0 <= self._step < self._drill.steps
        ):
            return "No majority is left, so training has paused."
        if idle > _HANG_SECONDS:
            return "\n".join(
                [f"No step for {idle:.0f} s.", *map(self._read_log_tail, self._get_live_hosts())]
            )
        return ""

    def _read_log_tail(self, host_index: int) -> str:
        return self._cluster.get_log_path(host_index).read_text(errors="replace")[-3000:].strip()

    def _record_event(self, event: Event) -> None:
        event["seconds"] = self._elapsed_seconds()
        self.events.append(event)
        if event["event"] not in ("step", "trained"):
            self._show(event)

    def _handle_host_report(self, event: Event) -> Event:
        self._record_event(event)
        if event.get("step", -2) >= self._step - 1 or event["event"] == "group":
            self._returning.discard(event["slot"])
        if event.get("step", -1) > self._step:
            self._step = event["step"]
            self._step_at = self._elapsed_seconds()
        if event["event"] == "sending" and self._down.pop(DONOR, None):
            self._inject_fault(Fault("kill", event["slot"], self._step))
        return event

    def _is_fault_due(self, fault: Fault) -> bool:
        idle = self._elapsed_seconds() - self._step_at
        if fault.kind == "join":  # training may be waiting for it
            return self._step >= fault.step or (self._step >= 0 and idle > self._drill.comm_timeout + 8)
        if self._drill.random_faults and self._returning:
            return False
        return (self._step, idle) >= (fault.step, fault.delay)

    def _inject_fault(self, fault: Fault) -> None:
        target = fault.target
        cluster = self._cluster
        self._record_event({"event": fault.kind, "slot": target, "step": self._step})
        if fault.kind != "join":
            self._down[target] = fault.kind
            self._returning.discard(target)
            if fault.kind == "cut":
                cluster.set_connected(target, False)
            elif fault.kind in _SIGNALS:
                cluster.send_signal(target, _SIGNALS[fault.kind])
        elif kind := self._down.pop(target, None):
            self._step_at = self._elapsed_seconds()
            self._returning |= {target} - {LIGHTHOUSE}
            cluster.set_connected(target, True)
            cluster.send_signal(target, signal.SIGKILL if kind == "term" else signal.SIGCONT)
            if target not in cluster.processes:
                cluster.start_process(target)

    def _resume_hosts_awaiting_reply(self) -> None:
        for connection, event in list(self._held.items()):
            held = self._elapsed_seconds() - event["seconds"]
            late = event["step"] - self._drill.steps + _LAST_STEPS if event["event"] == "step" else -1
            slowed = late >= 0 and self._returning and held < min(2**late / 2, self._drill.comm_timeout / 2)
            if not slowed and self._down.get(event["slot"]) != "hang":
                self._held.pop(connection)["held_seconds"] = round(held, 4)
                with suppress(OSError):
                    connection.send_bytes(b"")

    def _reap_exited_hosts(self) -> None:
        for slot in self._get_live_hosts():
            if (code := self._cluster.processes[slot].exitcode) is None:
                continue
            del self._cluster.processes[slot]
            self._returning.discard(slot)
            if code and self._drill.mode == "torchrun" and 0 <= self._step < self._drill.steps:
                self._cluster.start_process(slot)  # as a job scheduler would
            elif code:
                self._record_event(
                    {
                        "event": "failed",
                        "slot": slot,
                        "message": f"status {code}\n{self._read_log_tail(slot)}",
                    }
                )


def parse_arguments(arguments: list[str]) -> tuple[FaultDrillSettings, Path | None]:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    for kind, text in KINDS.items():
        parser.add_argument(
            f"--{kind}", action="extend", nargs="+", default=[], metavar="SLOT@STEP", help=text
        )
    for setting in fields(FaultDrillSettings):
        if setting.metadata:
            names = dict.fromkeys([f"--{setting.name}", f"--{setting.name.replace('_', '-')}"])
            text = f"{setting.metadata['help']} (default: %(default)r)"
            parser.add_argument(*names, type=type(setting.default), default=setting.default, help=text)
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the result to this JSON file")
    values = vars(parser.parse_args(arguments))
    faults = [Fault.parse(kind, text) for kind in KINDS for text in values.pop(kind)]
    path = values.pop("json")
    return FaultDrillSettings(**values, faults=faults), path


def print_event(event: Event) -> None:
    who = f"slot {event['slot']}" if isinstance(event["slot"], int) else event["slot"] or "drill"
    if event["event"] == "finished":
        text = f"finished {event['steps']} steps with loss {event['loss']:.4f}"
    else:
        text = event.get("message") or f"{event['event'].upper()} at step {event['step']}"
    print(f"{event['seconds']:7.1f} s  {who}: {text}", flush=True)


def main(arguments: list[str]) -> int:
    drill, path = parse_arguments(arguments)
    if path is not None:
        check_writable(path)
    preload_libraries()
    result = run_drill(drill, print_event)
    write_json(path, result)
    print(
        f"{len(result['finished'])} of {drill.hosts} hosts finished. A step took {result['step_seconds']} s; "
        f"the longest pause was {result['recovery_seconds']} s, all together {result['lost_seconds']} s."
    )
    return int(not result["finished"] or any(event["event"] == "failed" for event in result["events"]))


if __name__ == "__main__":
    with exit_without_traceback():
        sys.exit(main(sys.argv[1:]))

"""Run a drill: follow the hosts' steps, and inject each fault at its step."""

from __future__ import annotations

import json
import signal
import socket
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

from hf_decentral.job.elastic.config import is_majority
from hf_decentral.tools.bench.drill.cluster import EmulatedCluster
from hf_decentral.tools.bench.drill.plan import DONOR, LIGHTHOUSE, Fault, FaultDrillSettings
from hf_decentral.tools.bench.drill.summary import Event, summarize_drill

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

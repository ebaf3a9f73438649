"""The processes of a drill, forked from a server that has imported torch and transformers."""

from __future__ import annotations

import ctypes
import gc
import json
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import asdict
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from hf_decentral import script_patches
from hf_decentral.errors import LaunchError, exit_without_traceback
from hf_decentral.job.elastic.lighthouse import serve_lighthouse
from hf_decentral.tools.bench.drill.plan import LIGHTHOUSE, FaultDrillSettings
from hf_decentral.tools.bench.namespaces import DEVICE, NamespaceHosts
from hf_decentral.utils.network import split_host_port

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
    from hf_decentral.job.elastic.group import start_tcp_store_server  # the drill itself does without torch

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
    words += [str(Path(__file__).with_name("training.py")), str(folder), str(slot), json.dumps(asdict(drill))]
    if drill.mode == LIGHTHOUSE and drill.processes == 1:
        script_patches.main(words)
        return
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    launcher += [f"--nproc-per-node={drill.processes}", f"--log-dir={folder}", "--start-method=fork"]
    import_module("torch.distributed.run").main([*launcher, "--run-path", script_patches.__file__, *words])

"""Start one trial of ``hf-decentral compare`` on all nodes, emulated or real, and collect what they record.

Each node runs ``accelerate launch``. On a cluster, node 0 decides, and the others follow it through a store.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, TCPStore

from hf_decentral.errors import LaunchError
from hf_decentral.job.config.methods import METHOD_SETTINGS
from hf_decentral.job.config.variables import get_setting_variable
from hf_decentral.tools.bench.compare_methods import ONE_MACHINE, ComparedMethod, parse_method, say
from hf_decentral.tools.bench.cores import list_cores
from hf_decentral.tools.bench.gpu_nodes import Nodes, choose_gpu
from hf_decentral.tools.bench.launch import describe_exit, reserve_port
from hf_decentral.tools.bench.namespaces import NamespaceHosts
from hf_decentral.tools.bench.trial_folder import TrialFolder

POLL_SECONDS = 0.5
_JOIN_SECONDS = 900  # as long as torchrun waits for its nodes
_ANSWER_SECONDS = 60
Record = dict[str, Any]


@dataclass(frozen=True)
class Cluster:
    """Where the trials run.

    Attributes:
        config: the file of ``accelerate launch``.
        flags: further flags of that command.
        rank: the number of this node; 0 if all are ``emulated``.
        uses_gpus: whether the script can train on them.
    """

    config: Path
    flags: tuple[str, ...]
    nodes: int
    workers_per_node: int
    address: str
    port: int
    rank: int = 0
    emulated: NamespaceHosts | None = None
    uses_gpus: bool = False


class LocalTrial:
    """The part of a trial that this machine runs."""

    def __init__(self, nodes: Nodes, folder: Path, workers: int) -> None:
        self._nodes = nodes
        self._folder = folder
        self._workers = workers
        self._offsets: dict[Path, int] = {}
        self.records: dict[int, list[Record]] = {}

    def read(self) -> None:
        """Add the workers' new lines to ``records``."""
        for path in self._folder.glob("*.jsonl"):
            with path.open("rb") as file:
                file.seek(self._offsets.get(path, 0))
                text, end, _ = file.read().rpartition(b"\n")
            self._offsets[path] = self._offsets.get(path, 0) + len(text + end)
            self.records.setdefault(int(path.stem), []).extend(map(json.loads, text.splitlines()))

    def poll(self) -> str | None:
        """Return why the trial has failed, an empty string once it has ended, and None until then."""
        codes = self._nodes.poll()
        self.read()
        last_lines = [own[-1] for _, own in sorted(self.records.items()) if own]
        if sum("has_ended" in line for line in last_lines) == self._workers:
            return ""
        errors = [line["error"] for line in last_lines if "error" in line]
        if errors:
            return str(errors[0])
        if any(codes) or None not in codes:
            return f"the launcher {describe_exit(next(filter(None, codes), 0))}"
        return None


class TrialLauncher:
    """Starts the trials of one script.

    Args:
        script: the script and its arguments, or ``-m``, a module and its arguments.
        logs: the folder for the nodes' output.
        allows_writes: whether the script runs without a sandbox.
    """

    def __init__(self, cluster: Cluster, script: Sequence[str], logs: Path, allows_writes: bool) -> None:
        self.cluster = cluster
        self.logs = logs
        self._script = script
        self._allows_writes = allows_writes
        self._trials = 0
        self._kept = ExitStack()
        self._downloads: TrialFolder | None = None  # of the one machine that ran beside emulated nodes
        self._shows_downloads = False
        self._store: Any = None
        if cluster.emulated is None:
            self._store = _connect_nodes(cluster)

    def close(self) -> None:
        """Remove what the trials have kept."""
        self._kept.close()

    def show_downloads(self) -> bool:
        """Let later trials see the files that one machine has written; return whether that changes anything.

        Emulated nodes cannot download, and a script may keep its data outside the caches. But those files
        include the script's output, which it may refuse to find.
        """
        is_new = self._downloads is not None and not self._shows_downloads
        self._shows_downloads = True
        return is_new

    def follow(self) -> None:
        """Run this node's part of each trial that node 0 starts, until that has none left."""
        with suppress(dist.DistError):  # node 0 has ended
            try:
                while True:
                    self._trials += 1
                    store = PrefixStore(str(self._trials), self._store)
                    while not store.check(["start"]):
                        time.sleep(POLL_SECONDS)
                    name, steps = json.loads(store.get("start"))
                    if name != ONE_MACHINE:
                        self._follow_trial(store, parse_method(name), steps)
            finally:
                self._store.set("left", str(self.cluster.rank))

    def _follow_trial(self, store: Any, method: ComparedMethod, steps: int) -> None:
        say(f"Running {method.label}.")
        with self._start_locally(method, steps) as trial:
            ending = None
            while not store.check(["stop"]):
                if ending is None and (ending := trial.poll()) is not None:
                    if ending:
                        store.set("error", ending)
                    store.add("ended", 1)
                time.sleep(POLL_SECONDS)
            trial.read()
        store.set(f"records {self.cluster.rank}", json.dumps(trial.records))

    @contextmanager
    def start(self, method: ComparedMethod, steps: int) -> Iterator[ClusterTrial]:
        """Run a trial on all nodes while the block lasts. Afterwards, it has all their records."""
        self._trials += 1
        store: Any = None
        if self._store is not None:
            store = PrefixStore(str(self._trials), self._store)
            store.set("start", json.dumps([method.name, steps]))
        followers = range(1, self.cluster.nodes) if store and method.name != ONE_MACHINE else range(0)
        with self._start_locally(method, steps) as local:
            yield ClusterTrial(local, store, self._store, len(followers))
            if store:
                store.set("stop", "")
        for node in followers:
            try:
                records = json.loads(store.get(f"records {node}"))
            except dist.DistError as error:
                raise _make_lost_node_error(node) from error
            local.records |= {int(rank): own for rank, own in records.items()}

    @contextmanager
    def _start_locally(self, method: ComparedMethod, steps: int) -> Iterator[LocalTrial]:
        cluster = self.cluster
        is_alone = method.name == ONE_MACHINE
        nodes = 1 if is_alone else cluster.nodes
        local_ranks = range(nodes) if cluster.emulated else [cluster.rank]
        with ExitStack() as stack:
            keeps_files = is_alone and cluster.emulated and not self._allows_writes
            folder = TrialFolder(
                self._allows_writes, earlier=self._downloads if self._shows_downloads else None
            )
            (self._kept if keeps_files else stack).enter_context(folder)
            (folder.shared / "output").mkdir()
            trial = {"method": method.name, "steps": steps, "machines": cluster.nodes if is_alone else 1}
            (folder.shared / "trial.json").write_text(json.dumps(trial), encoding="utf-8")
            commands = [self._build_command(rank, nodes, folder) for rank in local_ranks]
            environments = [self._build_environment(rank, is_alone, method) for rank in local_ranks]
            environments = [own | folder.variables for own in environments]
            with Nodes(method.name, self.logs, commands, environments, Path.cwd()) as running:
                yield LocalTrial(running, folder.shared, len(commands) * cluster.workers_per_node)
            if keeps_files:
                folder.keep_downloads()
                self._downloads = folder

    def _build_command(self, rank: int, nodes: int, folder: TrialFolder) -> list[str]:
        cluster = self.cluster
        flags = {
            "config_file": cluster.config,
            "num_machines": nodes,
            "num_processes": nodes * cluster.workers_per_node,
            "machine_rank": rank,
            "main_process_ip": cluster.address if nodes > 1 else "127.0.0.1",
            "main_process_port": cluster.port if nodes > 1 else reserve_port(),
            "rdzv_backend": "static",
            "deepspeed_multinode_launcher": "standard",
        }
        command = [sys.executable, "-m", "accelerate.commands.launch", *cluster.flags]
        command += [f"--{name}={value}" for name, value in flags.items()]
        worker = ["-m", "hf_decentral.tools.bench.compare_worker", str(folder.shared), *self._script]
        command += folder.wrap_arguments(rank, worker)
        # One machine stays outside the emulated network, and so can download what the others need.
        return cluster.emulated.wrap_command(rank, command) if cluster.emulated and nodes > 1 else command

    def _build_environment(self, rank: int, is_alone: bool, method: ComparedMethod) -> dict[str, str]:
        cluster = self.cluster
        variables = os.environ | {"PYTHONUNBUFFERED": "1"}
        if cluster.emulated:
            if cluster.uses_gpus:
                workers = range(rank * cluster.workers_per_node, (rank + 1) * cluster.workers_per_node)
                variables["CUDA_VISIBLE_DEVICES"] = ",".join(map(choose_gpu, workers))
            threads = len(list_cores()) // (cluster.nodes * cluster.workers_per_node)
            variables["OMP_NUM_THREADS"] = str(max(1, threads))
        if cluster.emulated and not is_alone:
            variables |= cluster.emulated.get_nccl_variables(rank)
            variables["GLOO_SOCKET_IFNAME"] = cluster.emulated.rendezvous_env_vars["GLOO_SOCKET_IFNAME"]
            variables["HF_HUB_OFFLINE"] = "1"
        if not cluster.uses_gpus:
            variables["ACCELERATE_USE_CPU"] = "true"
        for name in METHOD_SETTINGS:
            variables.pop(get_setting_variable(name), None)
        # These two would change which samples a step has.
        settings = dict(method.settings, same_batch="false", balance="equal")
        if method.settings:
            return variables | {get_setting_variable(name): value for name, value in settings.items()}
        return variables | {"HF_DECENTRAL_AUTORUN": "0"}


class ClusterTrial:
    """Node 0's view of a running trial."""

    def __init__(self, local: LocalTrial, store: Any, shared_store: Any, followers: int) -> None:
        self._local = local
        self._store = store
        self._shared_store = shared_store
        self._followers = followers

    @property
    def records(self) -> dict[int, list[Record]]:
        """Each worker's lines by its rank. Those of other machines arrive after the trial."""
        return self._local.records

    def poll(self) -> str | None:
        """Return why the trial has failed, an empty string once it has ended, and None until then."""
        ending = self._local.poll()
        if not self._followers:
            return ending
        if self._shared_store.check(["left"]):
            raise _make_lost_node_error(int(self._shared_store.get("left")))
        if self._store.check(["error"]):
            return ending or str(self._store.get("error").decode())
        return ending if ending or self._store.add("ended", 0) == self._followers else None


def _connect_nodes(cluster: Cluster) -> Any:
    port = cluster.port + 1  # the trials' launchers take the first
    say(f"Waiting for all {cluster.nodes} nodes at {cluster.address}:{port}.")
    try:
        timeout = timedelta(seconds=_JOIN_SECONDS)
        store = TCPStore(cluster.address, port, cluster.nodes, cluster.rank == 0, timeout)
    except dist.DistError as error:
        raise LaunchError(
            f"the nodes did not meet at {cluster.address}:{port} ({str(error).partition(chr(10))[0]})",
            "expected this command on every node, and that port to be free and open on node 0",
            "check main_process_ip and each node's --machine_rank, or give another --main_process_port",
        ) from error
    store.set_timeout(timedelta(seconds=_ANSWER_SECONDS))
    return store


def _make_lost_node_error(node: int) -> LaunchError:
    return LaunchError(
        f"node {node} has left the comparison",
        "expected every node to run until the table is printed",
        "look at that node's output, and start the command again on all nodes",
    )

"""Build the environment of a machine's workers: torchrun's variables, the network, and the run's layout."""

from __future__ import annotations

import math
import os
import textwrap
from collections.abc import Sequence

from hf_decentral.launch.addresses import Endpoint
from hf_decentral.launch.cluster import checks, nccl
from hf_decentral.launch.cluster.bandwidth import DISTANT_SECONDS, is_worth_compressing
from hf_decentral.launch.cluster.session import SharedRunState
from hf_decentral.launch.messages import ConnectionTestResult, MachineInfo, RunAnnouncement
from hf_decentral.launch.output import escape_control_characters, print_message
from hf_decentral.utils.launched import LaunchInfo
from hf_decentral.utils.nccl_errors import END_WITHOUT_RETURNING, ERROR_HANDLING_VARIABLE
from hf_decentral.utils.network import find_interface, make_socket_ifname_vars, read_nccl_setting


def make_rank_variables(workers: Sequence[int], machine: int, store: Endpoint) -> list[dict[str, str]]:
    """Return what torchrun would set for each worker of a machine, given the workers of all machines."""
    common = {
        "MASTER_ADDR": store[0],
        "MASTER_PORT": store[1],
        "WORLD_SIZE": sum(workers),
        "ROLE_WORLD_SIZE": sum(workers),
        "LOCAL_WORLD_SIZE": workers[machine],
        "GROUP_RANK": machine,
        "GROUP_WORLD_SIZE": len(workers),
        "ROLE_NAME": "default",
        "TORCHELASTIC_RUN_ID": "none",
        "TORCHELASTIC_RESTART_COUNT": 0,
        "TORCHELASTIC_MAX_RESTARTS": 0,
        "TORCHELASTIC_USE_AGENT_STORE": True,  # or rank 0 would open a store on all interfaces
        ERROR_HANDLING_VARIABLE: os.environ.get(ERROR_HANDLING_VARIABLE, END_WITHOUT_RETURNING),
    }
    first = sum(workers[:machine])
    own = [{"LOCAL_RANK": k, "RANK": first + k, "ROLE_RANK": first + k} for k in range(workers[machine])]
    return [{name: str(value) for name, value in (common | ranks).items()} for ranks in own]


def make_default_variables(me: MachineInfo) -> dict[str, str]:
    """Return the variables for threads, output and GPUs, except those that the user has set."""
    defaults = {
        "OMP_NUM_THREADS": str(me.cores // me.processes or 1),
        "TORCH_CPP_LOG_LEVEL": "ERROR",  # its warnings describe a lost connection by pages of C++ frames
    }
    if me.gpus:
        from accelerate.utils import check_cuda_p2p_ib_support

        if not check_cuda_p2p_ib_support():  # RTX 40s with an old driver, which Accelerate would refuse
            defaults |= {"NCCL_P2P_DISABLE": "1", "NCCL_IB_DISABLE": "1"}
    if me.ssh_index:
        defaults["TQDM_DISABLE"] = "1"  # the first machine shows the progress
    return {name: value for name, value in defaults.items() if not os.environ.get(name)}


def make_watchdog_variables(seconds: float) -> dict[str, str]:
    """Return the variables, unless set, that keep a worker alive so long after an NCCL error, to save."""
    limit = math.ceil(min(max(seconds, 480), 5e5))  # torch's default; it counts milliseconds in 32 bits
    # The watchdog aborts after the first, or four times that before torch 2.15.
    # Its monitor aborts if it sleeps longer than the second.
    defaults = {
        "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": limit * 1000,
        "TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC": limit,
    }
    return {name: os.environ.get(name) or str(value) for name, value in defaults.items()}


def make_network_variables(me: MachineInfo, machines: Sequence[MachineInfo]) -> dict[str, str]:
    """Return the variables that keep gloo and NCCL on the network that was checked."""
    if me.tunnelled:
        return make_socket_ifname_vars("lo") | {"NCCL_NET": "Socket"}
    interface = find_interface(me.address)
    defaults = make_socket_ifname_vars(interface) if interface else {}
    variables = {name: value for name, value in defaults.items() if not os.environ.get(name)}
    if read_nccl_setting("NCCL_SOCKET_IFNAME"):  # the user may also have set it in nccl.conf
        variables.pop("NCCL_SOCKET_IFNAME", None)
    # The interface selects only NCCL's sockets: it sends data over any active RDMA port, reachable or not.
    is_chosen = read_nccl_setting("NCCL_NET") or read_nccl_setting("NCCL_IB_HCA")
    if me.gpus and len(machines) > 1 and not is_chosen and not all(machine.rdma for machine in machines):
        variables["NCCL_NET"] = "Socket"
        if nccl.has_rdma_device():
            print_message("NCCL uses TCP. If RDMA joins all the machines, set NCCL_NET=IB on each.")
    return variables


def describe_launch(
    offer: RunAnnouncement, me: MachineInfo, state: SharedRunState, store_port: int
) -> LaunchInfo:
    """Return the run as this machine's workers see it. Of several machines with one rank, the last counts."""
    by_rank = {machine.rank: machine for machine in state.machines.values()}
    ordered = [by_rank[rank] for rank in range(offer.machines)]
    hosts = [escape_control_characters(machine.host) for machine in ordered]
    links = list(state.links[state.checks[0].id].get(offer.sender, {}).values())
    distant = [link for link in links if link.round_trip_seconds > DISTANT_SECONDS]
    pair = distant[0] if distant and len(links) == 1 else ConnectionTestResult()
    is_tester = me.id == offer.sender
    senders = 1 if offer.elastic else min(machine.processes for machine in ordered)  # which share a link
    files = escape_control_characters(", ".join(checks.list_other_files(ordered[0], me)))
    return LaunchInfo(
        names=[host if hosts.count(host) == 1 else f"{host}#{rank}" for rank, host in enumerate(hosts)],
        workers=[machine.processes for machine in ordered],
        machine=me.rank,
        allowed=offer.allowed,
        attached=bool(me.ssh_index),
        tunnel_port=store_port if me.tunnelled else 0,
        ssh_index=me.ssh_index,
        link=pair.bits_per_second,
        round_trip=max((link.round_trip_seconds for link in links), default=0.0),
        loss=max((link.loss for link in links), default=0.0),
        connections=math.ceil(max((link.connections for link in links), default=1) / senders),
        other_files=files and textwrap.shorten(f"{hosts[me.rank]} has {files}", 500),  # a glob can name many
        compresses=any(map(is_worth_compressing, links)),
        upload=pair.upload if is_tester else pair.download,
        download=pair.download if is_tester else pair.upload,
        one_connection=min((link.one_connection for link in distant), default=0.0),
    )

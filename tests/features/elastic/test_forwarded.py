"""Groups of a tunnelled run. The hosts share one loopback here, so a forward needs only its answer."""

import os
import socket
import threading
import time

import psutil
import pytest
import torch

from hf_decentral.features.elastic.group import (
    GroupBrokenError,
    HostGroup,
    find_own_address,
    start_tcp_store_server,
)
from hf_decentral.utils.launched import FORWARD_REQUESTS, LaunchInfo
from tests import processes

pytestmark = pytest.mark.processes


def list_listeners():
    return {tuple(c.laddr) for c in psutil.Process().net_connections() if c.status == psutil.CONN_LISTEN}


def answer_two_requests(store, forwarded):
    while len(forwarded) < 2:
        for line in store.get(FORWARD_REQUESTS).decode().splitlines():
            forwarded.add(("127.0.0.1", int(line.split()[1])))
            store.set(f"{FORWARD_REQUESTS}/{line}", "")
        time.sleep(0.01)


def _form_groups(rank):
    launcher, address = start_tcp_store_server("127.0.0.1")
    before, forwarded = list_listeners(), set()
    threading.Thread(target=answer_two_requests, args=(launcher, forwarded), daemon=True).start()
    info = LaunchInfo(tunnel_port=int(address.rpartition(":")[2]))
    os.environ.update(info.to_environment(), GLOO_SOCKET_IFNAME="absent0")
    _store, *stores = start_tcp_store_server(own := find_own_address(address))
    torch.distributed.broadcast_object_list(stores)
    with socket.create_server((own, 0)) as silent, pytest.raises(GroupBrokenError):
        HostGroup(rank, 2, 0.3).start_connecting(f"{own}:{silent.getsockname()[1]}", "cut off", own)()
    for number in range(5):
        group = HostGroup(rank, 2, 60)
        group.start_connecting(stores[0], str(number), own)()
        assert group.start_all_gather(torch.tensor([rank]))().tolist() == [[0], [1]]
        assert list_listeners() - before == forwarded
        torch.distributed.barrier()
        if rank == number % 2:
            with pytest.raises(GroupBrokenError):
                group.barrier()
        group.close()


def test_groups_break_and_form_again_on_forwarded_ports_only():
    processes.run(2, _form_groups)

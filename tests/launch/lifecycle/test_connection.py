"""A connection to a machine closes its pipes, also when it is lost or in use."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from hf_decentral.errors import LaunchError
from hf_decentral.launch.remote.agent import files
from hf_decentral.launch.remote.connection import AgentConnection
from hf_decentral.launch.ssh.target import end_client, parse_ssh_targets
from tests.launch.lifecycle.rig import MARKS, write_program

pytestmark = MARKS


def wait_until(condition):
    while not condition():  # pytest's timeout ends a test that waits in vain
        time.sleep(0.01)


def wait_for_closed_pipes(client):
    wait_until(lambda: client.stdin.closed and client.stdout.closed)


@pytest.mark.timeout(60)
def test_a_lost_and_a_closed_connection_close_their_pipes(project):
    with project.connect("tune") as machine:
        assert machine.list_open_runs() == []
        lost = machine._connection.result()._client
        end_client(lost)
        assert machine.list_open_runs() == []
        wait_for_closed_pipes(lost)
    wait_for_closed_pipes(machine._connection.result()._client)
    with pytest.raises(LaunchError, match="ended with status"):
        machine.list_open_runs()


@pytest.mark.timeout(60)
def test_closing_ends_the_call_of_another_thread_with_a_launch_error(tmp_path):
    silent_ssh = write_program(tmp_path / "ssh", "exec sleep 100")
    connection = AgentConnection(parse_ssh_targets(silent_ssh, ["rented:tune"])[0])
    with ThreadPoolExecutor(1) as thread:
        call = thread.submit(connection.call, files.find_rsync)
        wait_until(call.running)
        connection.close()
        with pytest.raises(LaunchError, match="ended with status -9"):
            call.result()
    wait_for_closed_pipes(connection._client)

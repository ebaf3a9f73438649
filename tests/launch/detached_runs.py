"""Start a detached run, and wait for its end."""

from hf_decentral.launch.remote.agent.records import StoredRun
from tests.launch.rig import wait_until

LAUNCH = "--setup --processes 0"


def wait_for_the_end_on(machines, host):
    wait_until(lambda: not any(run.is_active for run in StoredRun.list_in(str(machines.folders[host]))))

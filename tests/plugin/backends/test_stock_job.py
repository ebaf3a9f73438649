"""The report knows a run's library."""

import os
import socket

import pytest

from tests.plugin.backends import jobs
from tests.plugin.deepspeed import runs
from tests.plugin.report.loops import listen
from tests.versions import needs_fsdp_on_cpus

pytestmark = [pytest.mark.processes, needs_fsdp_on_cpus]
ON_ALL_MACHINES = {"FSDP2": "FSDP's hybrid sharding in bf16", "ZeRO-3": "ZeRO-3"}


def report(folder, library):
    log = listen()
    socket.gethostname = lambda: f"node{os.environ['GROUP_RANK']}"
    with jobs.open_trainer(folder, library, max_steps=3) as trainer:
        trainer.train()
        return "\n".join(record.getMessage() for record in log.buffer)


@pytest.mark.exhaustive
def test_a_sharded_run_is_compared_with_its_library(tmp_path):
    runs.write_model(tmp_path / "model")
    results = runs.run_on_nodes(2, tmp_path, {name: (report, {"library": name}) for name in ON_ALL_MACHINES})
    for library, name in ON_ALL_MACHINES.items():
        text = results[library][0]
        assert f"best stock choice ({name[:4]}" in text and f"for {name} on all machines" in text

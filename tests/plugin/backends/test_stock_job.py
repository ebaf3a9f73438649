"""The report and the advice of ``auto`` know a run's library."""

import os
import socket

import pytest

from hf_decentral.plugin.running_job import read_job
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
        handler = trainer.plugin.handler
        job = read_job(handler.state, handler.optimizers, (0, 1))
        return "\n".join(record.getMessage() for record in log.buffer), job.looks_ahead


@pytest.mark.exhaustive
def test_a_sharded_run_is_compared_with_its_library(tmp_path):
    runs.write_model(tmp_path / "model")
    results = runs.run_on_nodes(2, tmp_path, {name: (report, {"library": name}) for name in ON_ALL_MACHINES})
    for library, name in ON_ALL_MACHINES.items():
        text, looks_ahead = results[library][0]
        assert f"best stock choice ({name[:4]}" in text and f"for {name} on all machines" in text
        assert looks_ahead == (library == "FSDP2")

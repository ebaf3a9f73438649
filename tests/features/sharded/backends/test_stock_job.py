"""The report knows a run's library."""

import os
import socket

import pytest

from hf_decentral.plugin import lifecycle
from hf_decentral.sync.transport.link_test import LinkBandwidth
from tests.features.report.loops import listen
from tests.features.sharded.backends import jobs
from tests.features.sharded.deepspeed import runs
from tests.versions import needs_fsdp_on_cpus

pytestmark = [pytest.mark.processes, needs_fsdp_on_cpus]
LIBRARIES = {"FSDP2": "FSDP", "ZeRO-3": "ZeRO-3"}


def report(folder, library):
    log = listen()
    socket.gethostname = lambda: f"node{os.environ['GROUP_RANK']}"
    lifecycle.measure_link_bandwidth = lambda *_: LinkBandwidth(1.0, False)
    with jobs.open_trainer(folder, library, max_steps=3) as trainer:
        trainer.train()
        return "\n".join(record.getMessage() for record in log.buffer)


@pytest.mark.exhaustive
def test_a_sharded_run_is_compared_with_its_library(tmp_path):
    runs.write_model(tmp_path / "model")
    results = runs.run_on_nodes(2, tmp_path, {name: (report, {"library": name}) for name in LIBRARIES})
    for library, name in LIBRARIES.items():
        text = results[library][0]
        assert f"times as fast as stock {name}" in text, text

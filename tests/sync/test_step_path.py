"""Which files of the package a steady training step calls, on any thread."""

import sys
import threading
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import hf_decentral
from hf_decentral import QuantizedAllReduce, decentralize
from tests.processes import run

pytestmark = pytest.mark.processes
PACKAGE = Path(hf_decentral.__file__).parent


def trace_steps(rank):
    called, files = set(), {}

    def record(frame, event, arg):
        if event == "call":
            called.add(frame.f_code.co_filename)

    threading.setprofile(record)  # before the background threads start
    for kind in ("int4", "gossip"):
        model = nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 64))
        optimizer = torch.optim.AdamW(model.parameters())
        if kind == "gossip":
            decentralize(optimizer, "aer", model=model)
        else:
            model, reducer = DistributedDataParallel(model), QuantizedAllReduce(kind)
            reducer.attach(model)
        for step in range(6):
            if step == 4:
                called.clear()
                sys.setprofile(record)
            model(torch.randn(4, 64)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        sys.setprofile(None)
        paths = map(Path, called.copy())
        files[kind] = {path.relative_to(PACKAGE).as_posix() for path in paths if path.is_relative_to(PACKAGE)}
        if kind == "int4":
            reducer.close()
    return files


def test_a_steady_step_calls_few_files_and_no_planner_or_adapter():
    for files in run(2, trace_steps):
        assert {
            "sync/gossip/step.py",
            "sync/gossip/bucket_exchange.py",
            "sync/transport/processes.py",
        } <= files["gossip"]
        assert len(files["gossip"]) <= 10, " ".join(sorted(files["gossip"]))
        assert {"sync/allreduce/reduction.py", "sync/codecs/gradients/quantizer.py"} <= files["int4"]
        every = files["gossip"] | files["int4"]
        assert not [file for file in every if file.startswith(("job/planner/", "features/elastic/"))]

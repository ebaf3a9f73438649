"""Runs whose report a test can read."""

from __future__ import annotations

import json
import logging
import time
from dataclasses import asdict
from logging.handlers import BufferingHandler

import torch
from accelerate.tracking import GeneralTracker
from torch import nn

from hf_decentral import DecentralizedPlugin
from hf_decentral.features import report
from hf_decentral.features.report import job_clock, run_record, run_report
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.script_patches.plain_loop import PlainDDPLoopPatches
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.handlers.state import Machines
from hf_decentral.sync.handlers.tally import TrafficCounters
from hf_decentral.sync.transport.link_test import LinkBandwidth
from tests.plugin.loops import accelerator
from tests.trainer import runs


class Tracker(GeneralTracker):
    name, requires_logging_directory, tracker = "test", False, None

    def __init__(self):
        super().__init__()
        self.logged = []

    def log(self, values, step=None):
        self.logged.append(values)


class Loop:
    def __init__(self, project=None, **settings):
        self.tracker = Tracker()
        self.accelerator = accelerator(log_with=self.tracker, project_config=project)
        self.accelerator.init_trackers("test")
        if settings:
            self.plugin = DecentralizedPlugin(**settings).attach(self.accelerator)
        else:
            PlainDDPLoopPatches(self.accelerator, resolve_settings({"topology": "allreduce"}))
        torch.manual_seed(0)
        model = nn.Linear(256, 256, bias=False)
        self.model, self.optimizer = self.accelerator.prepare(model, torch.optim.Adam(model.parameters()))

    def train(self, steps=4, pause=0.0):
        for _ in range(steps):
            time.sleep(pause)
            self.accelerator.backward(self.model(torch.randn(2, 256)).square().mean())
            self.optimizer.step()
            self.optimizer.zero_grad()
        return runs.weights(self.model)

    def figures(self):
        report.finish_reports()
        report.finish_reports()
        assert len(self.tracker.logged) == self.accelerator.is_main_process
        return self.tracker.logged[0] if self.tracker.logged else {}


class ScriptedRun:
    """The first of two workers, alone in this process. The test gives its steps' times and its choices."""

    def __init__(self, monkeypatch, places=(("a", 0), ("b", 1)), **settings):
        self.lines = []
        self.now = 0.0
        self.sent_bytes = 0.0
        monkeypatch.setattr(run_report, "print_status", self.lines.append)
        monkeypatch.setattr(run_report, "_unfinished_reports", {})
        monkeypatch.setattr(job_clock, "read_clock_after_device_sync", lambda _: self.now)
        monkeypatch.setattr(run_record, "_PATIENCE_SECONDS", 0.0)
        self.store = torch.distributed.HashStore()
        monkeypatch.setattr(Machines, "open_store", lambda _: self.store)

        self.handler = SyncHandler(SyncConfig(2))
        self.state = self.handler.state
        self.state.machines = Machines(places, hosts=(0, 1))
        self.state.devices = "CPU"
        model = nn.Linear(250, 1000, bias=False)  # 1 MB
        self.optimizer = torch.optim.SGD(model.parameters())
        self.handler.tally.register_statistics_hooks(self.optimizer, self.read_counters)
        if "method" not in settings:
            settings["topology"] = "allreduce"
        self.report = report.RunReport(self.handler, resolve_settings(settings, {}))
        self.report.announce_run(model, torch.device("cpu"))
        self.report.start_measuring_steps(0.0, torch.device("cpu"))
        self.lines.clear()

    def read_counters(self):
        return TrafficCounters(self.sent_bytes, 0.0, 1.0)

    def set_link(self, sending_seconds):
        self.state.link = LinkBandwidth(8e6 / sending_seconds, False)

    def take_steps(self, count, seconds):
        for _ in range(count):
            self.now += seconds
            self.sent_bytes += 1000
            self.optimizer.step()
        self.store.set("report/1/end/1", json.dumps(asdict(self.handler.tally.get_totals())))


def listen():
    log = BufferingHandler(1000)
    log.flush = lambda: None  # logging empties the buffer at exit
    logging.getLogger("hf_decentral").addHandler(log)
    logging.getLogger("hf_decentral").setLevel(logging.INFO)
    return log

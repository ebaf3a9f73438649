"""A loop whose report a test can read."""

from __future__ import annotations

import logging
import time
from logging.handlers import BufferingHandler

import torch
from accelerate.tracking import GeneralTracker
from torch import nn

from hf_decentral import DecentralizedPlugin
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.plugin import report
from hf_decentral.script_patches.plain_loop import PlainDDPLoopPatches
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


def listen():
    log = BufferingHandler(1000)
    log.flush = lambda: None  # logging empties the buffer at exit
    logging.getLogger("hf_decentral").addHandler(log)
    logging.getLogger("hf_decentral").setLevel(logging.INFO)
    return log

"""Let a worker act as a machine of a run, and observe what it logs and sends."""

import logging
import os
from contextlib import contextmanager
from logging.handlers import BufferingHandler
from types import SimpleNamespace

import psutil
import torch
from torch.nn.parallel import DistributedDataParallel

from hf_decentral import DecentralizedPlugin
from hf_decentral.features import report
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.plugin import lifecycle
from hf_decentral.script_patches.plain_loop import PlainDDPLoopPatches
from hf_decentral.utils.launched import LaunchInfo
from tests.plugin.loops import accelerator

PLAIN, GOSSIP = {"topology": "allreduce"}, {"topology": "ring"}
MODES = [PLAIN, PLAIN | {"averaging": "int4"}, GOSSIP, {"topology": "then(ring, 1, allreduce)"}]


def become_machine(number, allowed=()):
    os.environ.update(LaunchInfo(["home", "rented"], [1, 1], number, list(allowed)).to_environment())
    os.environ["GROUP_RANK"] = str(number)
    lifecycle.measure_link_bandwidth = lambda *_: None  # its bytes would hide those of the weights


@contextmanager
def observe():
    """Record the messages, and the kernel's count of bytes that this process writes to sockets and files."""
    seen, records, logger = SimpleNamespace(), BufferingHandler(1000), logging.getLogger("hf_decentral")
    logger.setLevel(logging.INFO)
    logger.addHandler(records)
    before = psutil.Process().io_counters().write_chars
    yield seen
    report.finish_reports()
    seen.sent = psutil.Process().io_counters().write_chars - before
    logger.removeHandler(records)
    seen.text = "\n".join(record.getMessage() for record in records.buffer)


def attach(own, settings):
    if settings:
        return DecentralizedPlugin(**settings).attach(own)
    PlainDDPLoopPatches(own, resolve_settings(PLAIN))


def train_loop(model, settings):
    optimizer, backward = torch.optim.SGD(model.parameters(), 0.1), torch.Tensor.backward
    if settings == "ddp":
        wrapped = DistributedDataParallel(model)
    else:
        attach(own := accelerator(), settings)
        (wrapped, optimizer), backward = own.prepare(model, optimizer), own.backward
    for _ in range(11):  # the tenth compares the replicas
        backward(wrapped(torch.ones(2)).sum())
        optimizer.step()
    if settings != "ddp":
        own.get_state_dict(wrapped)
        own.wait_for_everyone()

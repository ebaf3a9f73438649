"""Gossip warns of a loss with all workers' negatives, and not of tensors that are gathered for metrics."""

import logging
import os
from logging.handlers import BufferingHandler

import pytest
import torch
import torch.distributed as dist
from torch.distributed.nn.functional import all_gather
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint

from hf_decentral.utils.log import warn_once
from tests.processes import run_cases
from tests.sync.handlers.loops import HANDLERS, Loop

SAMPLES = 5


def contrast(features, negatives):
    return cross_entropy(features @ negatives.T, torch.arange(SAMPLES))


def gather_with_gradients(loop, x):
    features = loop.model(x)
    loop.accelerator.backward(contrast(features, torch.cat(all_gather(features))))


def gather_detached(loop, x):
    features = loop.model(x)
    loop.accelerator.backward(contrast(features, loop.accelerator.gather(features.detach())))


def gather_into_one_tensor(loop, x):
    features, negatives = loop.model(x), torch.empty(2 * SAMPLES, 32)
    dist.all_gather_into_tensor(negatives, features.detach())
    checkpoint(torch.square, contrast(features, negatives), use_reentrant=True).backward()


def gather_for_metrics(loop, x):
    features = loop.model(x)
    loop.accelerator.gather(features)
    loop.accelerator.backward(contrast(features, features))
    loop.accelerator.gather(features.new_ones(16, 2))  # in all as many samples as the model has features


def count_warnings(rank, handler, run_pass):
    loop = Loop(HANDLERS[handler])
    os.environ["LOCAL_RANK"] = "0"
    warn_once.cache_clear()
    logging.getLogger("hf_decentral").addHandler(log := BufferingHandler(100))
    for _ in range(2):
        run_pass(loop, torch.randn(SAMPLES, 32))
    loop.plugin.handler.close()
    return sum("gradient compression instead" in record.getMessage() for record in log.buffer)


@pytest.mark.processes
def test_only_gathered_negatives_under_gossip_get_a_warning():
    expected = {
        ("gossip", gather_with_gradients): [1, 1],
        ("gossip", gather_detached): [1, 1],
        ("gossip", gather_into_one_tensor): [1, 1],
        ("gossip", gather_for_metrics): [0, 0],
        ("quantized", gather_detached): [0, 0],
    }
    assert run_cases(2, count_warnings, {case: case for case in expected}) == expected

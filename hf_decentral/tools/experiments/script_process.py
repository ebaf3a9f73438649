"""Set up a process of either training script: its log and, for a fair comparison, its CPU core."""

from __future__ import annotations

import logging

import torch

from hf_decentral.tools.bench.allocator import keep_freed_memory
from hf_decentral.tools.bench.cores import pin_to_one_core


def show_package_messages() -> None:
    """Print the package's log, which includes the startup message and the run's report."""
    logging.basicConfig(format="%(message)s")
    logging.getLogger("hf_decentral").setLevel(logging.INFO)


def hide_data_messages() -> None:
    """Hide the data readers' messages in this process, since all processes read the same data."""
    logging.getLogger("hf_decentral.tools.text").setLevel(logging.ERROR)


def run_on_one_core() -> None:
    """Apply ``--one_core``. Call it before the process group starts, whose threads must stay there too."""
    pin_to_one_core()
    torch.set_num_threads(1)
    keep_freed_memory(2**30)  # or page faults take a tenth of a small model's step

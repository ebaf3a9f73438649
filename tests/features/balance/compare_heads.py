"""Every head of the table may be split and regrouped. ``make clients`` runs this."""

import pytest

from hf_decentral.trainer.heads import HEADS
from tests import processes
from tests.features.balance.heads import compare_head
from tests.features.balance.lengths.scripts import check_heads_ignore_padding

pytestmark = pytest.mark.processes


def compare_listed(rank, folder):
    for name in HEADS:
        compare_head(folder, name)


def test_every_listed_head_gives_ddps_gradient(tmp_path):
    processes.run(2, compare_listed, str(tmp_path), timeout=300)


def test_every_listed_head_ignores_its_padding(tmp_path):
    processes.run(1, check_heads_ignore_padding, str(tmp_path), list(HEADS), timeout=280)

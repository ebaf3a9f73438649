"""The step that step_kernels.py counts, on meta tensors, which take no time."""

import pytest
import torch

from hf_decentral.sync.codecs.gradients.formats import build_format
from hf_decentral.sync.codecs.gradients.tiles import choose_chunk_size
from tests.virtual_gpu.kernel_counter import Kernels
from tests.virtual_gpu.step_kernels import prepare_step


@pytest.mark.slow
@pytest.mark.parametrize(("hosts", "most"), [(2, 650), (4, 1030)])
def test_int1_and_its_look_ahead_stay_in_their_budget(hosts, most):
    step = prepare_step("int1", hosts, torch.device("meta"))
    for is_scaled in False, True:
        with Kernels() as seen:
            step(is_scaled)
        print(hosts, "hosts:", seen.total, seen.counts.most_common(8))
        assert 400 < seen.total <= most


@pytest.mark.parametrize(("numel", "fewest"), [(14e6, 4), (124e6, 4), (355e6, 8), (7e9, 150)])
def test_chunks_stay_small_enough_to_overlap_with_backward(numel, fewest):
    assert numel / build_format("int1").scale_chunk_size(choose_chunk_size(int(numel))) > fewest

"""The mark of tests that run on virtual GPUs."""

import pytest
import torch

needs_virtual_gpus = pytest.mark.skipif(
    not torch.__version__.startswith("2.13.") or torch.backends.cuda.is_built(),
    reason="virtual GPUs need the CPU build of torch 2.13",
)

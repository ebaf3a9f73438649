"""The mark of tests that run on virtual GPUs."""

import pytest
import torch

needs_virtual_gpus = pytest.mark.skipif(
    not torch.__version__.startswith("2.16.") or not torch.backends.cuda.is_built(),
    reason="virtual GPUs need torch 2.16 as PyPI has it",
)

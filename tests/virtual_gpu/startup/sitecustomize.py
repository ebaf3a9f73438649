"""Give virtual GPUs to every Python that has this folder on its path."""

import sys

from tests.virtual_gpu.install import TorchFinder

sys.meta_path.insert(0, TorchFinder())

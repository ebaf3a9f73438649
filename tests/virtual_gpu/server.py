"""Serve warm interpreters, as tests/warm.py does, that have virtual GPUs."""

import os
import runpy
import sys

from tests.virtual_gpu.install import TorchFinder

if __name__ == "__main__":
    del os.environ["CUDA_VISIBLE_DEVICES"]  # libraries remember whether there was a GPU at their import
    sys.meta_path.insert(0, TorchFinder())
    runpy.run_module("tests.warm", run_name="__main__")

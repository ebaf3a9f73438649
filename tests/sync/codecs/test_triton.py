"""The Triton kernels, without a GPU. Triton chooses its interpreter when it is imported."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


def run_checks(*names, **variables):
    command = [sys.executable, "-m", "tests.sync.codecs.triton_checks", *names]
    root = Path(__file__).parents[3]
    ended = subprocess.run(command, cwd=root, env=os.environ | variables, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr


def test_in_the_interpreter_they_agree_with_their_twin_in_four_launches():
    run_checks("interpret", "count_a_chunks_work", TRITON_INTERPRET="1")


def test_they_compile_for_ampere_and_hopper_with_wide_accesses_and_no_spill(tmp_path):
    run_checks("compile_for_gpus", TRITON_CACHE_DIR=str(tmp_path))

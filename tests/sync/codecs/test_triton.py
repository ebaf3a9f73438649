"""The Triton kernels of `int4` and `int8`, without a GPU."""

import pytest

from tests.sync.codecs.triton_tools import run_checks

pytestmark = pytest.mark.slow
CHECKS = "tests.sync.codecs.triton_checks"


def test_in_the_interpreter_they_agree_with_their_twin_in_four_launches():
    run_checks(CHECKS, "interpret", "count_a_chunks_work", TRITON_INTERPRET="1")


def test_they_compile_for_ampere_and_hopper_with_wide_accesses_and_no_spill(tmp_path):
    run_checks(CHECKS, "compile_for_gpus", TRITON_CACHE_DIR=str(tmp_path))

"""The Triton kernels of an adapter's format, without a GPU."""

import pytest

from tests.sync.codecs.triton_tools import run_checks

pytestmark = pytest.mark.slow
CHECKS = "tests.sync.codecs.narrow_triton_checks"


def test_in_the_interpreter_they_agree_with_their_twin_in_at_most_60_launches():
    run_checks(CHECKS, "check_quantizers", "check_reducers", "count_a_steps_launches", TRITON_INTERPRET="1")


def test_they_compile_once_for_an_adapter_and_without_a_spill(tmp_path):
    run_checks(CHECKS, "compile_for_gpus", TRITON_CACHE_DIR=str(tmp_path))

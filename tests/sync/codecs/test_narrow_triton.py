"""The Triton kernels of an adapter's format, without a GPU."""

import pytest

from tests.sync.codecs.triton_tools import run_checks

pytestmark = pytest.mark.slow
CHECKS = "tests.sync.codecs.narrow_triton_checks"


@pytest.mark.exhaustive
def test_in_the_interpreter_they_agree_with_their_twin_in_four_launches_for_a_chunk():
    run_checks(CHECKS, "check_quantizers", "check_reducers", "count_a_steps_launches", TRITON_INTERPRET="1")


@pytest.mark.exhaustive
def test_they_compile_once_for_an_adapter_and_without_a_spill(tmp_path):
    run_checks(CHECKS, "compile_for_a_llama", "compile_the_largest_rank", TRITON_CACHE_DIR=str(tmp_path))


@pytest.mark.exhaustive
def test_further_shapes_and_hosts_agree_with_the_twin():
    run_checks(CHECKS, "check_further_quantizers", "check_further_reducers", TRITON_INTERPRET="1")


@pytest.mark.exhaustive
def test_further_ranks_compile_without_a_spill(tmp_path):
    run_checks(CHECKS, "compile_further_ranks", TRITON_CACHE_DIR=str(tmp_path))

"""The Triton kernels of the dense formats and of the look-ahead, without a GPU."""

import pytest

from tests.sync.codecs.triton_tools import run_checks

pytestmark = pytest.mark.slow
CHECKS = "tests.sync.codecs.triton_checks"
SUBBIT_CHECKS = "tests.sync.codecs.subbit_kernel_checks"


def test_in_the_interpreter_they_agree_with_their_twin_in_four_launches():
    run_checks(CHECKS, "interpret", "count_a_chunks_work", TRITON_INTERPRET="1")


@pytest.mark.exhaustive
def test_in_the_interpreter_they_agree_for_other_shapes_and_workers():
    run_checks(CHECKS, "interpret_other_shapes_and_workers", TRITON_INTERPRET="1")


@pytest.mark.exhaustive
def test_they_compile_for_ampere_and_hopper_with_wide_accesses_and_no_spill(tmp_path):
    run_checks(CHECKS, "compile_for_gpus", TRITON_CACHE_DIR=str(tmp_path))


@pytest.mark.ci_cells("interpret_workers")
@pytest.mark.parametrize("check", ["interpret_tiles", "interpret_workers", "interpret_lists"])
def test_in_the_interpreter_subbit_split_and_the_look_ahead_agree_with_their_twins(check):
    run_checks(SUBBIT_CHECKS, check, TRITON_INTERPRET="1")


@pytest.mark.exhaustive
def test_a_step_of_the_llama_in_subbit_or_split_takes_at_most_400_launches():
    run_checks(SUBBIT_CHECKS, "count_a_steps_work", TRITON_INTERPRET="1")


@pytest.mark.exhaustive
def test_subbit_split_and_the_look_ahead_compile_with_no_spill(tmp_path):
    run_checks(SUBBIT_CHECKS, "compile_for_gpus", TRITON_CACHE_DIR=str(tmp_path))


@pytest.mark.exhaustive
def test_a_step_launches_only_the_few_variants_that_the_startup_check_has_run():
    run_checks(SUBBIT_CHECKS, "launch_only_checked_variants")


@pytest.mark.exhaustive
def test_they_compile_for_an_amd_gpu(tmp_path):
    run_checks(SUBBIT_CHECKS, "compile_for_amd", TRITON_CACHE_DIR=str(tmp_path))

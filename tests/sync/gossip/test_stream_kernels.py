"""The Triton kernels of streamed gossip, without a GPU."""

import pytest

from tests.sync.codecs.triton_tools import run_checks

pytestmark = pytest.mark.slow
CHECKS = "tests.sync.gossip.stream_kernel_checks"


def test_in_the_interpreter_they_agree_with_their_twins_and_a_llama_needs_few_launches():
    run_checks(CHECKS, "interpret", "count_a_llamas_launches", TRITON_INTERPRET="1")


@pytest.mark.exhaustive
def test_they_agree_in_every_dtype_and_at_a_high_rank():
    run_checks(CHECKS, "interpret_every_dtype_and_a_high_rank", TRITON_INTERPRET="1")


@pytest.mark.exhaustive
@pytest.mark.processes
def test_workers_with_and_without_triton_hold_the_same_shared_model():
    run_checks(CHECKS, "train_with_and_without_triton", TRITON_INTERPRET="1", GLOO_SOCKET_IFNAME="lo")


@pytest.mark.exhaustive
def test_they_compile_for_ampere_and_hopper_without_a_spill_or_a_fused_multiply_add(tmp_path):
    run_checks(CHECKS, "compile_for_gpus", TRITON_CACHE_DIR=str(tmp_path))


@pytest.mark.exhaustive
def test_they_compile_for_an_amd_gpu(tmp_path):
    run_checks(CHECKS, "compile_for_amd", TRITON_CACHE_DIR=str(tmp_path))

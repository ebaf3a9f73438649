"""The check of compiled kernels: its switch, its one line, and what it says if it fails."""

import subprocess
from unittest.mock import Mock

import pytest
import torch

from hf_decentral.errors import LaunchError
from hf_decentral.optimizers import accum_kernel
from hf_decentral.optimizers.accum_adam import AccumAdam
from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.codecs.gradients.formats import build_format
from hf_decentral.sync.transport.collectives import WorkerPosition
from hf_decentral.tools.bench.gpu_nodes import make_node_environment
from hf_decentral.utils import kernel_check, log

CPU = torch.device("cpu")
GPU = torch.device("cuda", 0)


@pytest.fixture
def warn(monkeypatch):
    monkeypatch.setattr(kernel_check, "warn_once", Mock())
    return kernel_check.warn_once


@pytest.fixture
def stream(monkeypatch):
    """Stands for a GPU's current stream."""
    monkeypatch.setattr(torch.cuda, "current_stream", Mock())
    return torch.cuda.current_stream()


def test_one_variable_turns_off_triton_and_torch_compile_without_a_warning(monkeypatch, warn):
    monkeypatch.setattr(kernel_check, "find_spec", Mock())
    assert kernel_check.has_triton(GPU)
    monkeypatch.setenv("HF_DECENTRAL_KERNELS", "0")
    assert not kernel_check.has_triton(GPU)

    monkeypatch.setattr(torch, "compile", Mock())
    monkeypatch.setattr(accum_kernel, "_compile_kernels", accum_kernel._compile_kernels.__wrapped__)
    weight = torch.nn.Parameter(torch.zeros(accum_kernel.MIN_ELEMENTS["cpu"]))
    weight.grad = torch.ones_like(weight)
    AccumAdam([weight], fused=True).step()
    reducer = QuantizedReducer({"w": (64, 64)}, build_format("int4"), WorkerPosition(0, 2), CPU)
    assert not reducer.compile_quantizers()
    assert (weight < 0).all() and not torch.compile.called and not warn.called
    assert make_node_environment(0)["HF_DECENTRAL_KERNELS"] == "0"


def test_all_checks_on_a_gpu_print_one_line_that_names_the_variable(monkeypatch):
    monkeypatch.setattr(log, "print_status", Mock())
    log.print_notice_once.cache_clear()
    for device in (CPU, GPU, GPU):
        assert kernel_check.passes_check(lambda: True, device, {}, "")
    (call,) = log.print_status.call_args_list
    assert "Compiling" in call.args[0] and "HF_DECENTRAL_KERNELS=0" in call.args[0]


def test_after_an_illegal_address_the_error_names_the_variable(warn, stream):
    assert not kernel_check.passes_check(Mock(side_effect=RuntimeError("too large")), GPU, {}, "Without")
    assert warn.call_args.args[0] == "Without, which is slower: too large"

    illegal = RuntimeError("CUDA error: an illegal memory access was encountered\nSearch for ...")
    stream.synchronize.side_effect = illegal
    with pytest.raises(LaunchError, match=r"(?s)illegal memory access was encountered\).*KERNELS=0"):
        kernel_check.passes_check(Mock(side_effect=illegal), GPU, {}, "Without")


@pytest.mark.parametrize(
    "error",
    [
        subprocess.CalledProcessError(1, ["/usr/bin/gcc", "driver.c", "-O3", "-shared"]),
        RuntimeError("Failed to find C compiler."),
        RuntimeError("InvalidCxxCompiler: No working C++ compiler found"),
        RuntimeError("CppCompileError: C++ compile error\n\nfatal error: Python.h: No such file"),
    ],
)
def test_a_failed_build_gets_its_cure_in_place_of_a_command_line(error, warn):
    assert not kernel_check.passes_check(Mock(side_effect=error), CPU, {}, "Without")
    assert "apt install g++ python3-dev" in warn.call_args.args[0] and "-O3" not in warn.call_args.args[0]

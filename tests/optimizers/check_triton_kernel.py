"""Compile AccumAdam's kernel for an A100, and run it in Triton's interpreter. ``make versions`` runs this.

It needs torch's CUDA build, but no GPU or driver. So it shows nothing about a GPU's speed or rounding.
"""

import os
import re
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch

from hf_decentral import AccumAdamW
from hf_decentral.optimizers import accum_kernel
from hf_decentral.sync.replicas.deferred import DeferredAverage
from tests.processes import run

triton = pytest.importorskip("triton")
pytestmark = pytest.mark.processes

A100 = SimpleNamespace(
    name="A100", gcnArchName="", major=8, minor=0, multi_processor_count=108, warp_size=32,
    max_threads_per_multi_processor=2048, total_memory=80 << 30,
)  # fmt: skip
# Lengths and offsets: whole rows, an incomplete last row, and a misaligned view, as in one of DDP's buckets.
LAYOUTS = (1 << 15, 0), (40_007, 0), (40_007, 3)
CASES = [
    (torch.float32, None, "windows"),
    (torch.float32, "sum", "windows"),
    (torch.float32, "sum", "short"),
    (torch.bfloat16, "pair", "windows"),
    (torch.bfloat16, "sum", "windows"),
    (torch.bfloat16, None, "short"),
]
BLOCK = 1 << 15  # the interpreter loops over the blocks in Python


@contextmanager
def restore_triton_language():
    """Undo the interpreter's patches, which Triton 3.5 leaves in place and its compiler cannot work with."""
    language = triton.language
    owners = language, language.core, language.math, language.tensor, language.dtype
    saved = {owner: dict(vars(owner)) for owner in owners}
    yield
    for owner, attributes in saved.items():
        for name, value in list(vars(owner).items()):
            if name not in attributes:
                delattr(owner, name)
            elif value is not attributes[name]:
                setattr(owner, name, attributes[name])


def replace_driver(assemblies, lengths):
    """Make this process generate GPU code for CPU tensors, and record its PTX and each launch's length."""
    from triton.backends.compiler import GPUTarget
    from triton.runtime.interpreter import InterpretedFunction

    compile_graph = torch._inductor.compile

    def compile_as_cuda(graph, inputs):
        for tensor in inputs:
            tensor.fake_device = torch.device("cuda", 0)
        return compile_graph(graph, inputs, {"fx_graph_cache": False, "use_static_cuda_launcher": False})

    def assemble(kernel, *_, **__):
        for config in kernel.configs:
            stages = kernel._precompile_config(config).kernel.asm
            assert stages["cubin"]
            assemblies.append(stages["ptx"])

    def interpret_helper(helper, *arguments):
        """Run one of Inductor's Triton functions, such as the maximum of the floor, inside a kernel."""
        return InterpretedFunction(helper.fn)(*arguments)

    def interpret(kernel, *arguments, **_):
        assert not [x for x in arguments if torch.is_tensor(x) and x.data_ptr() % 16], (
            "misaligned for vectors"
        )
        lengths.append(arguments[-1])
        # Torch 2.9 takes the root from CUDA's library, which the interpreter lacks.
        kernel.fn.fn.__globals__["libdevice"] = triton.language
        with restore_triton_language(), patch.object(triton.JITFunction, "__call__", interpret_helper):
            InterpretedFunction(kernel.fn.fn)[-(-arguments[-1] // BLOCK),](*arguments, XBLOCK=BLOCK)

    interface = "_dynamo.device_interface.CudaInterface"
    replacements = {
        "cuda.get_device_properties": lambda *_: A100,
        f"{interface}.get_device_properties": lambda *_: A100,
        f"{interface}.Worker.get_device_properties": lambda *_: A100,
        f"{interface}.is_bf16_supported": lambda **_: True,
        "cuda.current_device": lambda: 0,
        "cuda.set_device": lambda _: None,
        "_C._cuda_getCurrentRawStream": lambda _: 0,
        "_inductor.config.compile_threads": 1,
        "_inductor.compile": compile_as_cuda,
        "_inductor.scheduler.has_triton": lambda: True,
        "_inductor.runtime.triton_helpers.set_driver_to_gpu": lambda: None,
        "_inductor.runtime.triton_heuristics.CachingAutotuner.precompile": assemble,
        "_inductor.runtime.triton_heuristics.CachingAutotuner.run": interpret,
        # In torch 2.9 this method asks the driver, even for a fake tensor.
        "Tensor.copy_": lambda *args, **kwargs: torch.ops.aten.copy_(*args, **kwargs),
        "cuda.device": nullcontext,
        "cuda._DeviceGuard": nullcontext,
    }  # Allocating on the GPU still fails, so the kernel can have no temporaries.
    for name, replacement in replacements.items():
        patch(f"torch.{name}", replacement).start()
    triton.runtime.driver.set_active(SimpleNamespace(get_current_target=lambda: GPUTarget("cuda", 80, 32)))
    accum_kernel._COLUMNS["cpu"] = accum_kernel._COLUMNS["cuda"]


def train(dtype, average, horizon, length, offset, fused):
    """Return all that three steps write, of which the second commits a window."""
    torch.manual_seed(0)

    def draw(dtype=dtype):
        return torch.rand(offset + length).add(0.5).to(dtype)[offset:]

    weight, sent = draw(), draw()
    optimizer = AccumAdamW([weight], lr=0.3, accum=2, horizon=horizon, fused=fused)
    fills_received = (dtype, average) == (torch.float32, "sum")
    for _ in range(3):
        weight.grad, received = draw(), draw(torch.float32 if average == "sum" else dtype)
        if average:
            deferred = DeferredAverage(weight, sent, received, 0.5, average == "pair", fills_received)
            optimizer.set_deferred_averages({id(weight): deferred})
        optimizer.step()
    return weight, sent, optimizer.state[weight], received if fills_received else None


def check_kernels(rank, cache):
    os.environ.update(TORCHINDUCTOR_CACHE_DIR=cache, TRITON_CACHE_DIR=cache)
    replace_driver(assemblies := [], lengths := [])
    for dtype, average, horizon in CASES:
        for length, offset in LAYOUTS:
            lengths.clear()
            fused, sliced = (train(dtype, average, horizon, length, offset, on) for on in (True, False))
            assert not accum_kernel.failures, accum_kernel.failures
            assert lengths.count(length - length % 16) >= 3, lengths
            torch.testing.assert_close(fused, sliced, rtol=0, atol=8 * torch.finfo(dtype).eps)
        # Inductor times several block sizes on the GPU, of which the small ones have shorter vectors.
        updates = [ptx for ptx in assemblies if "sqrt" in ptx]
        for access in ("ld", "st"):
            assert sum(bool(re.search(rf"{access}\.global\S*\.v4\.b32", ptx)) for ptx in updates) >= 2, access
        assert not any(".f64" in ptx for ptx in assemblies), "float64 is slow on most GPUs"
        assemblies.clear()


def test_the_gpus_kernel_has_vector_access_and_agrees_with_the_slices(tmp_path):
    run(1, check_kernels, str(tmp_path), timeout=550)

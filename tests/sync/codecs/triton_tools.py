"""Run, count and compile Triton kernels without a GPU. Triton chooses its interpreter when it is imported."""

import os
import re
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile
from types import SimpleNamespace
from unittest.mock import patch

from torch.utils._python_dispatch import TorchDispatchMode


def run_checks(module, *names, **variables):
    """Call some functions of a module in a new process, with these environment variables."""
    code = f"import {__name__} as tools, {module} as checks; tools.speed_up_interpreter()"
    code += "".join(f"; checks.{name}()" for name in names)
    root = Path(__file__).parents[3]
    environment = os.environ | variables
    ended = subprocess.run(
        [sys.executable, "-c", code], cwd=root, env=environment, capture_output=True, text=True
    )
    assert ended.returncode == 0, ended.stderr


def speed_up_interpreter():
    """It patches Triton's language again in each call of a nested function, which takes most of its time."""
    from triton.runtime.interpreter import InterpretedFunction

    call, patched = InterpretedFunction.__call__, set()

    def call_without_patching(function, *args, **options):
        if function in patched:
            return function.rewrite()(*args, **options)
        patched.add(function)
        return call(function, *args, **options)

    InterpretedFunction.__call__ = call_without_patching


class Work(TorchDispatchMode):
    """Counts the launches of Triton's kernels and the bytes that they load and store, cached or not, and
    torch's operations with the elements of their first argument.
    """

    def __init__(self):
        super().__init__()
        self.kernels, self.bytes, self.operations, self.elements = Counter(), Counter(), Counter(), Counter()
        self.running = None

    @property
    def launches(self):
        return self.kernels.total() + self.operations.total()

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        name = operation.overloadpacket.__name__
        if not (self.running or operation.is_view or "empty" in name):
            self.operations[name] += 1
            self.elements[name] += args[0].numel() if args and hasattr(args[0], "numel") else 0
        return operation(*args, **kwargs or {})


@contextmanager
def count_work(executes=True):
    """Yield the `Work` in the interpreter. Unless it `executes` the kernels, it counts no bytes."""
    from triton.runtime.interpreter import InterpretedFunction, InterpreterBuilder

    work = Work()
    run = InterpretedFunction.run
    load, store = InterpreterBuilder.create_masked_load, InterpreterBuilder.create_masked_store

    def count_launch(kernel, *args, **options):
        work.running = kernel.fn.__name__
        work.kernels[work.running] += 1
        if executes:
            run(kernel, *args, **options)
        work.running = None

    def count_load(builder, pointers, mask, *args, **options):
        loaded = load(builder, pointers, mask, *args, **options)
        work.bytes[work.running] += int(mask.data.sum()) * loaded.data.itemsize
        return loaded

    def count_store(builder, pointers, values, mask, *args, **options):
        work.bytes[work.running] += int(mask.data.sum()) * values.data.itemsize
        return store(builder, pointers, values, mask, *args, **options)

    with ExitStack() as stack:
        stack.enter_context(patch.object(InterpretedFunction, "run", count_launch))
        stack.enter_context(patch.object(InterpreterBuilder, "create_masked_load", count_load))
        stack.enter_context(patch.object(InterpreterBuilder, "create_masked_store", count_store))
        yield stack.enter_context(work)


@contextmanager
def only_compile(capability):
    """Yield a list that gets each launched kernel, compiled for such a GPU and not run. AMD's have names."""
    import triton
    from triton.backends.compiler import GPUTarget

    is_amd = isinstance(capability, str)
    target = GPUTarget("hip", capability, 64) if is_amd else GPUTarget("cuda", capability, 32)
    driver = SimpleNamespace(
        get_current_target=lambda: target,
        get_current_device=lambda: capability,
        get_current_stream=lambda _: 0,
    )
    triton.runtime.driver.set_active(driver)
    compiled = []
    run = triton.JITFunction.run

    def compile_kernel(kernel, *args, warmup, **options):
        compiled.append(run(kernel, *args, warmup=True, **options))

    with patch.object(triton.JITFunction, "run", compile_kernel):
        yield compiled


@contextmanager
def list_variants():
    """Yield a set that gets the name and the cache key of each launched kernel. Nothing is compiled."""
    import triton

    variants = set()

    def skip_compiling(key, fn, **_):
        variants.add((fn.name, str(key)))
        return True

    with only_compile(90), patch.object(triton.knobs.runtime, "jit_cache_hook", skip_compiling):
        yield variants


def check_assembly(kernel, has_wide_accesses):
    import triton

    with NamedTemporaryFile() as file:
        Path(file.name).write_bytes(kernel.asm["cubin"])
        command = [triton.knobs.nvidia.cuobjdump.path, "--dump-resource-usage", file.name]
        usage = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert "STACK:0 " in usage, f"{kernel.name} spills registers: {usage}"
    assert kernel.metadata.shared <= 99 << 10, f"{kernel.name} needs more shared memory than an RTX card has"
    assert ".f64" not in kernel.asm["ptx"], "float64 is slow on most GPUs"
    if has_wide_accesses:
        accesses = re.findall(r"(?:ld|st)\.global\S*|cp\.async\.cg", kernel.asm["ptx"])
        assert any(".v4.b32" in x or "async" in x for x in accesses), (kernel.name, set(accesses))

"""Compile the virtual device once for each version of its source, torch and Python."""

from __future__ import annotations

import fcntl
import hashlib
import os
import subprocess
import sysconfig
from importlib.metadata import distribution
from pathlib import Path

TORCH = Path(str(distribution("torch").locate_file("torch")))
SOURCE = Path(__file__).with_name("device.cpp")
# Optimized, since every operation on a virtual GPU passes through it. Higher levels take longer to compile.
FLAGS = ["-std=c++20", "-O1", "-fvisibility-inlines-hidden", "-w", "-shared", "-fPIC", "-DUSE_DISTRIBUTED"]


def build_extension() -> Path:
    """Return the compiled extension. It names no path of torch, so all clones share it."""
    versions = f"{distribution('torch').version} {sysconfig.get_config_var('SOABI')} {FLAGS}"
    key = hashlib.sha256(SOURCE.read_bytes() + versions.encode()).hexdigest()[:16]
    folder = Path(os.environ.get("XDG_CACHE_HOME", "~/.cache")).expanduser() / "hf_decentral_tests" / key
    folder.mkdir(parents=True, exist_ok=True)
    library, unfinished = folder / "virtual_cuda.so", folder / "unfinished.so"
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            paths = [f"-I{TORCH}/include", f"-I{sysconfig.get_path('include')}", f"-L{TORCH}/lib"]
            links = ["-lc10", "-ltorch_cpu", "-ltorch_python"]
            subprocess.run(["g++", SOURCE, *FLAGS, *paths, *links, "-o", unfinished], check=True)
            unfinished.rename(library)
    return library

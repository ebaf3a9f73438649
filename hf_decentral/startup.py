"""Run ``hook/`` inside an empty stand-in for this package.

Python runs ``hf_decentral_startup`` from site-packages before the script. If the process may be a worker,
that module executes this file by its path. The real package would configure NCCL in any such process.
"""

from __future__ import annotations

import os
import sys
from types import ModuleType


def _run_hook() -> None:
    package = ModuleType("hf_decentral")
    package.__path__ = [os.path.dirname(__file__)]
    loaded_before = set(sys.modules)
    sys.modules.setdefault(package.__name__, package)
    from hf_decentral.hook.command import parse_python_command
    from hf_decentral.hook.restart import run_hook

    for name in sys.modules.keys() - loaded_before:
        if name.partition(".")[0] == package.__name__:
            del sys.modules[name]  # The script must get the real package.
    command = parse_python_command(sys.orig_argv[1:])
    program = os.path.realpath(os.curdir if command is None or command.is_module else command.program)
    folder = program if os.path.isdir(program) else os.path.dirname(program)
    if not _forget_shadowed_modules(folder, loaded_before):  # such a program cannot import torch either
        run_hook()


def _forget_shadowed_modules(folder: str, loaded_before: set[str]) -> bool:
    """Unload the standard modules of which a program's folder has its own; return whether there are any."""
    shadowed = []
    for name in sys.modules.keys() - loaded_before:
        path = os.path.join(folder, name.partition(".")[0])
        is_in_file = getattr(getattr(sys.modules[name], "__spec__", None), "has_location", False)
        if is_in_file and (os.path.isfile(f"{path}.py") or os.path.isfile(f"{path}/__init__.py")):
            shadowed.append(name)
    for name in shadowed:
        del sys.modules[name]
    return bool(shadowed)


# hf_decentral_startup runs this file under this name.
if __name__ == "startup_hook":
    try:
        _run_hook()
    except Exception as error:  # Python would continue, and the script would train without its settings.
        sys.stderr.write(
            f"hf_decentral: the start-up hook failed ({error!r}), so this process cannot get its settings. "
            "Put `-m hf_decentral.run` before the script's name, or set HF_DECENTRAL_AUTORUN=0 to run it as "
            "written.\n"
        )
        is_worker = "LOCAL_RANK" in os.environ or "accumadam" in " ".join(sys.orig_argv).lower()
        if is_worker and sys.orig_argv[1:2] != ["-c"]:
            os._exit(1)  # SystemExit would be shown as a crash of the interpreter.

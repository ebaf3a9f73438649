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
    from hf_decentral.hook.restart import run_hook

    for name in sys.modules.keys() - loaded_before:
        if name.partition(".")[0] == package.__name__:
            del sys.modules[name]  # The script must get the real package.
    run_hook()


# hf_decentral_startup runs this file under this name.
if __name__ == "startup_hook":
    try:
        _run_hook()
    except Exception as error:  # Python would continue, and the script would train without its settings.
        sys.stderr.write(
            f"hf_decentral: the start-up hook failed ({error!r}), so this worker cannot get its settings. "
            "Put `-m hf_decentral.run` before the script's name, or set HF_DECENTRAL_AUTORUN=0 to run it as "
            "written.\n"
        )
        os._exit(1)  # SystemExit would be shown as a crash of the interpreter.

"""Run the start-up hook of hf-decentral in what may be a worker. HF_DECENTRAL_AUTORUN=0 turns the hook off.

Every Python process of the environment imports this module, so it must stay small.
"""

import os
import sys


def main() -> None:
    """Execute hf_decentral/startup.py, without importing its package, in a process that may train."""
    if os.environ.get("HF_DECENTRAL_AUTORUN", "").lower() in ("0", "false", "no", "off"):
        return
    has_settings = any(name.startswith("DECENTRAL_") for name in os.environ)
    has_flag = " --optim accumadam" in " ".join(sys.orig_argv).replace("=", " ").lower()
    # Accelerate promises none of its launcher's variables, so any of them counts.
    is_launched = any(name.startswith(("ACCELERATE_", "HF_DECENTRAL_RUNNING")) for name in os.environ)
    is_deepspeed = any(
        os.path.basename(word).split(".")[0] in ("deepspeed", "ds") for word in sys.orig_argv[1:3]
    )
    is_launched = is_launched or is_deepspeed or "PYTHON_HF_DECENTRAL_SETTINGS" in os.environ
    if has_settings or has_flag or is_launched or os.environ.get("HF_DECENTRAL_RESUME"):
        from importlib.util import find_spec
        from runpy import run_path

        package = find_spec("hf_decentral")
        if package and package.origin:
            run_path(os.path.join(os.path.dirname(package.origin), "startup.py"), run_name="startup_hook")
        else:
            # As after moving the clone of an editable install. The run may have nothing to do with it.
            os.write(2, b"hf_decentral: the package is gone, so no settings apply. Install it again.\n")
            if has_settings and "LOCAL_RANK" in os.environ:
                os._exit(1)

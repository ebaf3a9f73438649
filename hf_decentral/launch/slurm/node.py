"""Run ``accelerate launch`` on one node, so that a stop after a signal does not look like a crash.

    python -m hf_decentral.launch.slurm.node accelerate.commands.launch [FLAGS] SCRIPT

The launcher's name stays on the command line, because the workers look for its --config_file there.
"""

from __future__ import annotations

import os
import runpy
import sys
import tempfile
from pathlib import Path

from hf_decentral.utils.launched import SAVED_VARIABLE
from hf_decentral.utils.nccl_errors import configure_nccl_error_handling

NODE_LAUNCHER = ("hf_decentral.launch.slurm.node", "accelerate.commands.launch")
"""What follows ``python -m``."""


def main() -> None:
    """Run the launcher. After a signal, exit without its traceback: with status 0 if the workers saved."""
    from torch.distributed.elastic.multiprocessing.api import SignalException  # slow
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

    del sys.argv[0]
    configure_nccl_error_handling()
    with tempfile.TemporaryDirectory(prefix="hf-decentral-") as folder:
        saved = None
        if SAVED_VARIABLE in os.environ:  # in a step of a SlurmJob
            rank = int(os.environ["SLURM_NODEID"])
            sys.argv.insert(1, f"--machine_rank={rank}")
            saved = Path(folder, "saved") if rank else Path(os.environ[SAVED_VARIABLE])
            os.environ[SAVED_VARIABLE] = str(saved)
        try:
            runpy.run_module(sys.argv[0], run_name="__main__")
        except SignalException as stop:
            sys.exit(0 if saved and saved.exists() else 128 + stop.sigval)
        except SystemExit as stop:
            # From 1.16 on, Accelerate turns the signal, and with --quiet a worker's end, into an exit status.
            is_stop = isinstance(stop.__context__, SignalException | ChildFailedError)
            sys.exit(0 if is_stop and saved and saved.exists() else stop.code)
        except ChildFailedError:
            if not (saved and saved.exists()):  # else the signal reached only workers, or only another node
                raise


if __name__ == "__main__":
    main()

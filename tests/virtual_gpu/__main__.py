"""Run a command on virtual GPUs, or report on the log of one."""

import os
import sys
from pathlib import Path

from tests import virtual_gpu
from tests.virtual_gpu.build import build_extension
from tests.virtual_gpu.events import print_report

match sys.argv[1:]:
    case [] | ["-h" | "--help"]:
        print(virtual_gpu.__doc__)
    case ["--report", folder]:
        print_report(Path(folder))
    case command:
        build_extension()
        here = Path(__file__).parent
        paths = [str(here / "startup"), str(here.parents[1]), os.environ.get("PYTHONPATH")]
        variables = {"PYTHONPATH": os.pathsep.join(filter(None, paths)), "USE_HUB_KERNELS": "0"}
        os.execvpe(command[0], command, os.environ | variables)

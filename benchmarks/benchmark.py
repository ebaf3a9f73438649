"""Compare the step times of parallel training methods, measured in alternating blocks of one run.

    python benchmarks/benchmark.py --hosts 4 --link 200mbit --step-seconds 0.6 --variants none,ddp,aer
    torchrun --nproc-per-node 4 benchmarks/benchmark.py --variants none,ddp,aer,complete

This is the same as `hf-decentral bench`. --help explains the columns.
"""

from __future__ import annotations

import sys

from hf_decentral.cli import main

if __name__ == "__main__":
    sys.argv.insert(1, "bench")
    main()

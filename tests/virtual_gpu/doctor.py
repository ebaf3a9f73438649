"""Run ``hf-decentral doctor`` with a few runs, of which one raises and one hangs. Also its worker."""

import os
import sys
import time

from hf_decentral.cli import main
from hf_decentral.tools.bench import two_gpus, two_gpus_report

RAISES, HANGS = "tunnel-full-plain", "tunnel-lora-plain"
PASS = "direct-full-stock", "direct-lora-stock", "direct-lora_bf16-stock", "direct-full-int4"
PASS += "direct-full-killed", "tunnel-lora-gossip", "tunnel-lora_bf16-subbit-idle", "tunnel-full-resumed"
PASS += "tunnel-full-stream", "tunnel-full-split"


def train_with_faults(run, model, folder):
    if run.name == RAISES and os.environ["RANK"] == "1":
        raise RuntimeError("the planted cause" + "\n  a long trace" * 50)
    if run.name == HANGS and os.environ["RANK"] == "1":
        time.sleep(600)
    return train(run, model, folder)


def wait_briefly_for_hang(pair, run, seconds):
    return wait_for(pair, run, 1 if run.name == HANGS else seconds)


if __name__ == "__main__" and "RANK" in os.environ:
    from hf_decentral.tools.bench import two_gpus_worker

    train, two_gpus_worker.train = two_gpus_worker.train, train_with_faults
    two_gpus_worker.main()
elif __name__ == "__main__":
    two_gpus.WORKER = (sys.argv[0],)
    wait_for, two_gpus._WorkerPair.wait_for = two_gpus._WorkerPair.wait_for, wait_briefly_for_hang
    two_gpus_report.RUNS = [two_gpus_report.Run(*name.split("-", 2)) for name in (RAISES, *PASS, HANGS)]
    main()

"""Run ``hf-decentral doctor`` with a few runs, of which one raises and one hangs. Also its worker."""

import os
import sys
import time

from hf_decentral.cli import main
from hf_decentral.tools.bench import gpu_nodes, two_gpus, two_gpus_report

RAISES, HANGS = "direct-stopped-plain", "tunnel-lora_bf16-plain"
RUNS = [f"direct-stopped-{name}" for name in ("stock", "plain", "int4", "gossip", "gossip+interrupted")]
RUNS += ["direct-stopped-gossip+resumed", "direct-stopped-int4+killed", "tunnel-stopped-int4+resumed"]
RUNS += ["tunnel-stopped-stream", "tunnel-stopped-split", "direct-lora_bf16-stock"]
RUNS += ["tunnel-lora_bf16-gossip", "tunnel-lora_bf16-subbit-idle", HANGS]


def train_with_faults(model, name):
    if name == RAISES and os.environ["RANK"] == "1":
        raise RuntimeError("the planted cause" + "\n  a long trace" * 50)
    if name == HANGS and os.environ["RANK"] == "1":
        time.sleep(600)
    return train(model, name)


def wait_briefly_for_hang(nodes, seconds, files, **options):
    return wait(nodes, 1 if files[0].name.startswith(HANGS) else seconds, files, **options)


if __name__ == "__main__" and "RANK" in os.environ:
    from hf_decentral.tools.bench import two_gpus_worker

    train, two_gpus_worker.train = two_gpus_worker.train, train_with_faults
    two_gpus_worker.main()
elif __name__ == "__main__":
    two_gpus.WORKER = (sys.argv[0],)
    wait, gpu_nodes.Nodes.wait = gpu_nodes.Nodes.wait, wait_briefly_for_hang
    two_gpus_report.RUNS = list(map(two_gpus_report.Run.from_name, RUNS))
    main()

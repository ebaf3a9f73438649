"""Time a sharded job's step on emulated nodes of two processes, under real `accelerate launch`.

    python -m benchmarks.node_step [--rows ROW ...] [--nodes 4] [--bits 25] [--json FILE]

The job is node_job.py: a small Llama in bf16, whose passes sleep. During a step's sleep, the link carries
--bits for each parameter in each direction. A time is the mean of a run's last steps. On CPUs, stock
sharding overlaps less with the passes than on GPUs, and gloo's reduce-scatter sends twice a ring's bytes.
Needs root and iproute2, and DeepSpeed for the rows of ZeRO-3.

--rows:
    fsdp2_alone, zero3_alone    the stock job on one node, with that node's share of the batch
    fsdp2_batch, zero3_batch    the stock job on one node, which accumulates the same global batch
    fsdp2_auto, zero3_auto      all nodes, with topology auto and AccumAdam in the launch file
    fsdp2_adamw, zero3_adamw    all nodes, with averaging auto and the script's AdamW
    fsdp2_split, zero3_split    the same, with averaging split
    fsdp2_stock, zero3_stock    the stock job, sharded over all nodes
    hybrid_stock                stock FSDP2 inside each node, with All-Reduce in bf16 between them

A row's rival is the fastest stock row of its library that has run with the same global batch. The speed to
the same loss divides by the package's step ratio for a fine-tune.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks import node_job
from hf_decentral.errors import LaunchError, exit_without_traceback
from hf_decentral.job.planner import step_ratios
from hf_decentral.tools.bench.launch import exit_on_signals, run_workers
from hf_decentral.tools.bench.namespaces import NamespaceHosts
from hf_decentral.utils.files import write_json

PROCESSES = 2  # of a node
KINDS = "alone", "batch", "auto", "adamw", "split", "stock"
ROWS = (*(f"{library}_{kind}" for library in ("fsdp2", "zero3") for kind in KINDS), "hybrid_stock")
FSDP2 = {
    "distributed_type": "FSDP",
    "fsdp_config": {
        "fsdp_version": 2,
        "fsdp_auto_wrap_policy": "TRANSFORMER_BASED_WRAP",
        "fsdp_reshard_after_forward": True,
        "fsdp_cpu_ram_efficient_loading": False,
        "fsdp_state_dict_type": "FULL_STATE_DICT",
    },
}
ZERO3 = {"zero_stage": 3, "zero3_init_flag": False, "deepspeed_multinode_launcher": "standard"}
LIBRARIES: dict[str, dict[str, Any]] = {
    "fsdp2": FSDP2,
    "hybrid": FSDP2,
    "zero3": {"distributed_type": "DEEPSPEED", "deepspeed_config": ZERO3},
}
OURS = {
    "auto": {"decentral_topology": "auto", "decentral_optim": "accumadam"},
    "adamw": {"decentral_topology": "allreduce", "decentral_averaging": "auto"},
    "split": {"decentral_topology": "allreduce", "decentral_averaging": "split"},
}
# The untimed and the timed steps. auto first measures, and a stream's steps differ; stock steps are slow.
STEPS = {
    "alone": (2, 8),
    "batch": (1, 2),
    "auto": (16, 24),
    "adamw": (8, 8),
    "split": (2, 8),
    "stock": (1, 2),
}
QUEUE_SECONDS = 0.25
# DeepSpeed would warn of a deprecated collective in every pass.
VARIABLES = {"DS_ACCELERATOR": "cpu", "PYTHONWARNINGS": "ignore::FutureWarning"}
# run_workers() starts one launcher on each node, which must not take itself for a worker.
LAUNCH = (
    "unset RANK LOCAL_RANK WORLD_SIZE LOCAL_WORLD_SIZE GROUP_RANK; "
    'exec "$0" -m accelerate.commands.launch --machine_rank "$NODE_RANK" "$@"'
)


class Result(NamedTuple):
    """A row's mean step, and how its nodes synchronized."""

    step_seconds: float
    method: str


def write_files(folder: Path, row: str, hosts: NamespaceHosts, options: argparse.Namespace) -> None:
    """Write a row's launch file and job."""
    library, kind = row.split("_")
    cluster: dict[str, Any] = {
        "compute_environment": "LOCAL_MACHINE",
        "num_machines": hosts.hosts,
        "num_processes": hosts.hosts * PROCESSES,
        "main_process_ip": hosts.get_ip_address(0),
        "main_process_port": 29500,
        "rdzv_backend": "static",
        "same_network": True,
        "mixed_precision": "bf16",
    }
    if library == "hybrid":
        sizes = {"replicate": hosts.hosts, "shard": PROCESSES}
        cluster["parallelism_config"] = {f"parallelism_config_dp_{axis}_size": n for axis, n in sizes.items()}
    if kind in OURS:
        cluster["mpirun_config"] = OURS[kind]
    (folder / "launch.yaml").write_text(json.dumps(cluster | LIBRARIES[library]))
    untimed, timed = STEPS[kind]
    steps = untimed + (options.steps or timed) + 1  # the last one's start ends the measurement
    arguments = {"output_dir": str(folder / "out"), "max_steps": steps, "bf16": True}
    arguments["gradient_accumulation_steps"] = options.accumulation * (
        options.nodes if kind == "batch" else 1
    )
    seconds = options.seconds / options.accumulation
    job = {"width": options.width, "pass_seconds": seconds, "result": str(folder / "result.json")}
    write_json(folder / "job.json", job | {"arguments": arguments})


def time_row(row: str, link: str, options: argparse.Namespace) -> Result:
    kind = row.split("_")[1]
    hosts = NamespaceHosts(
        [link] * (1 if kind in ("alone", "batch") else options.nodes), queue_seconds=QUEUE_SECONDS
    )
    with tempfile.TemporaryDirectory() as folder, hosts:
        write_files(Path(folder), row, hosts, options)
        words = ["--config_file", f"{folder}/launch.yaml", node_job.__file__, f"{folder}/job.json"]
        run_workers(hosts, 1, ["sh", "-c", LAUNCH, sys.executable, *words], VARIABLES)
        found = json.loads(Path(folder, "result.json").read_bytes())
    if (found["method"] == "stock") == (kind in OURS):
        raise LaunchError(
            f"the row {row} ran as {found['method']!r}",
            "expected hf-decentral in the rows of auto, adamw and split, and in no other",
            "run `make install`, and unset all DECENTRAL_ variables",
        )
    starts = found["starts"][STEPS[kind][0] :]
    return Result((starts[-1] - starts[0]) / (len(starts) - 1), found["method"])


def estimate_step_ratio(method: str, nodes: int) -> float:
    training = step_ratios.Training(nodes, nodes, is_fine_tuning=True)
    topology, _, averaging = method.partition(", ")
    if topology in ("stock", "allreduce"):
        return step_ratios.estimate_format_ratio(training, averaging)
    if period := re.match(r"stream\((\d+)", averaging):
        return step_ratios.estimate_stream_ratio(training, int(period[1]))
    return step_ratios.estimate_gossip_ratio(training, topology, averaging)


def print_table(results: dict[str, Result], nodes: int) -> None:
    print("\n| row | step, s | step over a node's | speed to the loss, over the rival's | method |")
    print("|---|---|---|---|---|")
    for row, (seconds, method) in results.items():
        library, kind = row.replace("hybrid", "fsdp2").split("_")
        alone = results.get(f"{library}_alone")
        cost = f"{seconds / alone.step_seconds:.2f}" if alone else ""
        stock = {f"{library}_batch", f"{library}_stock"} | ({"hybrid_stock"} if library == "fsdp2" else set())
        rival = min(stock & results.keys(), key=results.__getitem__, default=None)
        gain = ""
        if rival and kind != "alone":
            gain = (
                f"{results[rival].step_seconds / seconds / estimate_step_ratio(method, nodes):.2f} ({rival})"
            )
        print(f"| {row} | {seconds:.3f} | {cost} | {gain} | {method} |")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS, metavar="ROW")
    parser.add_argument("--nodes", type=int, default=2)
    parser.add_argument("--accumulation", type=int, default=1, help="passes that share a step's sleep")
    parser.add_argument("--seconds", type=float, default=1.0, help="that a step sleeps")
    parser.add_argument("--bits", type=float, default=2.5, help="of the link, for a parameter and step")
    parser.add_argument("--width", type=int, default=128, help="of the model, a multiple of 8")
    parser.add_argument("--steps", type=int, help="to time in each row; by default 2 to 24, by its speed")
    parser.add_argument("--json", type=Path, help="written after each row")
    options = parser.parse_args()
    if min(options.seconds, options.bits, options.width, options.accumulation, options.steps or 1) <= 0:
        parser.error("--seconds, --bits, --width, --accumulation and --steps must be positive")
    if options.nodes < 2:
        parser.error("--nodes must be 2 or more")
    parameters = node_job.build_model(options.width).num_parameters()
    link = f"{options.bits * parameters / options.seconds / 1000:.0f}kbit"
    results: dict[str, Result] = {}
    for row in options.rows:
        print(f"{row}: {parameters} parameters, a link of {link}/s", flush=True)
        results[row] = time_row(row, link, options)
        write_json(options.json, {name: result._asdict() for name, result in results.items()})
    print_table(results, options.nodes)


if __name__ == "__main__":
    with exit_without_traceback(), exit_on_signals():
        main()

"""Time a sharded job's step on two emulated nodes of two processes, under real `accelerate launch`.

    python -m benchmarks.node_step [--rows ROW ...] [--json FILE]

The job is node_job.py: a small Llama in bf16, whose passes sleep. During a step's sleep, the link carries
2.5 bits for each parameter in each direction. A time is the mean of a run's last steps. On CPUs, stock
sharding overlaps less with the passes than on GPUs, and gloo's reduce-scatter sends twice a ring's bytes.
Needs root and iproute2, and DeepSpeed for the rows of ZeRO-3.

--rows:
    fsdp2_alone, zero3_alone    the stock job on one node
    fsdp2_auto, zero3_auto      two nodes, with topology auto and AccumAdam in the launch file
    fsdp2_stock, zero3_stock    the stock job, sharded over both nodes
    hybrid_stock                stock FSDP2 inside each node, with All-Reduce between them
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from benchmarks import node_job
from hf_decentral.errors import LaunchError, exit_without_traceback
from hf_decentral.tools.bench.launch import exit_on_signals, run_workers
from hf_decentral.tools.bench.namespaces import NamespaceHosts
from hf_decentral.utils.files import write_json

PROCESSES = 2  # of a node
ROWS = (
    "fsdp2_alone",
    "fsdp2_auto",
    "hybrid_stock",
    "fsdp2_stock",
    "zero3_alone",
    "zero3_auto",
    "zero3_stock",
)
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
MESH = {"parallelism_config_dp_replicate_size": 2, "parallelism_config_dp_shard_size": PROCESSES}
ZERO3 = {"zero_stage": 3, "zero3_init_flag": False, "deepspeed_multinode_launcher": "standard"}
LIBRARIES: dict[str, dict[str, Any]] = {
    "fsdp2": FSDP2,
    "hybrid": FSDP2 | {"parallelism_config": MESH},
    "zero3": {"distributed_type": "DEEPSPEED", "deepspeed_config": ZERO3},
}
OURS = {"mpirun_config": {"decentral_topology": "auto", "decentral_optim": "accumadam"}}
# The untimed and the timed steps. auto first measures, and a stream's steps differ; stock steps are slow.
STEPS = {"alone": (2, 8), "auto": (16, 24), "stock": (1, 2)}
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
    cluster = {
        "compute_environment": "LOCAL_MACHINE",
        "num_machines": hosts.hosts,
        "num_processes": hosts.hosts * PROCESSES,
        "main_process_ip": hosts.get_ip_address(0),
        "main_process_port": 29500,
        "rdzv_backend": "static",
        "same_network": True,
        "mixed_precision": "bf16",
    }
    (folder / "launch.yaml").write_text(
        yaml.safe_dump(cluster | LIBRARIES[library] | (OURS if kind == "auto" else {}))
    )
    untimed, timed = STEPS[kind]
    steps = untimed + (options.steps or timed) + 1  # the last one's start ends the measurement
    arguments = {"output_dir": str(folder / "out"), "max_steps": steps, "bf16": True}
    job = {"width": options.width, "pass_seconds": options.seconds, "result": str(folder / "result.json")}
    write_json(folder / "job.json", job | {"arguments": arguments})


def time_row(row: str, link: str, options: argparse.Namespace) -> Result:
    kind = row.split("_")[1]
    hosts = NamespaceHosts([link] * (1 if kind == "alone" else 2), queue_seconds=QUEUE_SECONDS)
    with tempfile.TemporaryDirectory() as folder, hosts:
        write_files(Path(folder), row, hosts, options)
        words = ["--config_file", f"{folder}/launch.yaml", node_job.__file__, f"{folder}/job.json"]
        run_workers(hosts, 1, ["sh", "-c", LAUNCH, sys.executable, *words], VARIABLES)
        found = json.loads(Path(folder, "result.json").read_bytes())
    if (found["method"] == "stock") == (kind == "auto"):
        raise LaunchError(
            f"the row {row} ran as {found['method']!r}",
            "expected hf-decentral in the auto rows, and in no other",
            "run `make install`, and unset all DECENTRAL_ variables",
        )
    starts = found["starts"][STEPS[kind][0] :]
    return Result((starts[-1] - starts[0]) / (len(starts) - 1), found["method"])


def print_table(results: dict[str, Result]) -> None:
    print("\n| row | step, s | step over a node's | speed over hybrid's | method |\n|---|---|---|---|---|")
    for row, (seconds, method) in results.items():
        alone = results.get("zero3_alone" if row.startswith("zero3") else "fsdp2_alone")
        cost = f"{seconds / alone.step_seconds:.2f}" if alone else ""
        gain = f"{hybrid.step_seconds / seconds:.2f}" if (hybrid := results.get("hybrid_stock")) else ""
        print(f"| {row} | {seconds:.3f} | {cost} | {gain} | {method} |")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS, metavar="ROW")
    parser.add_argument("--seconds", type=float, default=1.0, help="that a step sleeps")
    parser.add_argument("--bits", type=float, default=2.5, help="of the link, for a parameter and step")
    parser.add_argument("--width", type=int, default=128, help="of the model, a multiple of 8")
    parser.add_argument("--steps", type=int, help="to time in each row; by default 2 to 24, by its speed")
    parser.add_argument("--json", type=Path, help="written after each row")
    options = parser.parse_args()
    if min(options.seconds, options.bits, options.width, options.steps or 1) <= 0:
        parser.error("--seconds, --bits, --width and --steps must be positive")
    parameters = node_job.build_model(options.width).num_parameters()
    link = f"{options.bits * parameters / options.seconds / 1000:.0f}kbit"
    results: dict[str, Result] = {}
    for row in options.rows:
        print(f"{row}: {parameters} parameters, a link of {link}/s", flush=True)
        results[row] = time_row(row, link, options)
        write_json(options.json, {name: result._asdict() for name, result in results.items()})
    print_table(results)


if __name__ == "__main__":
    with exit_without_traceback(), exit_on_signals():
        main()

"""``hf-decentral compare``: measure what each method gains on the user's own script."""

from __future__ import annotations

import os
import signal
import time
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from hf_decentral.cli.app import add_command
from hf_decentral.errors import SettingsError, out_of_range_error
from hf_decentral.hook.command import find_optim_flag
from hf_decentral.hook.launcher import find_default_launcher_config
from hf_decentral.job.config.launch_file import read_launch_file
from hf_decentral.job.config.options import option
from hf_decentral.job.planner.units import format_link_rate, normalize_bit_rate_flag
from hf_decentral.launch.slurm.job import SlurmJob
from hf_decentral.script_patches.lookup import check_script_exists, find_runnable_module_spec
from hf_decentral.tools.bench.compare_methods import DEFAULT_METHODS, FEWEST_STEPS, parse_methods, say
from hf_decentral.tools.bench.cores import list_cores
from hf_decentral.tools.bench.launch import exit_on_signals
from hf_decentral.tools.bench.trial_folder import check_sandbox
from hf_decentral.tools.experiments.catalog import find_bundled_file
from hf_decentral.tools.experiments.launchers import emulate_hosts
from hf_decentral.utils.files import check_writable
from hf_decentral.utils.gpus import check_gpus_are_usable

if TYPE_CHECKING:
    from hf_decentral.tools.bench.compare_nodes import Cluster

_MOST_EMULATED_NODES = 32
_LAUNCHER_FLAGS = "num_machines", "num_processes", "machine_rank", "main_process_ip", "main_process_port"


@dataclass(frozen=True)
class CompareCommand:
    """Measure what each method gains on your own script.

    It runs the script's first steps under each method, with the same seed, samples and global batch, and the
    full run's schedule. Then it prints their step times and losses, and says which to use. Nothing is saved,
    resumed, uploaded or tracked. It takes about ten minutes.

    On a cluster, give it on each node in place of `accelerate launch`:

    hf-decentral compare --config_file cluster.yaml --machine_rank 0 train.py ARGS

    Under `srun`, it finds the job's nodes and GPUs by itself.

    Before you rent one, emulate it on this machine:

    hf-decentral compare --nodes 2 --link 1gbit train.py ARGS
    """

    script: list[str] | None = option(
        "A Trainer script or an Accelerate loop, and its arguments.",
        positional=True,
        metavar="SCRIPT [ARGS...]",
    )
    module: bool = option("SCRIPT is the name of a module.", False, short="-m")
    config_file: Path | None = option(
        "The file of `accelerate launch`. With --nodes, its machines are replaced."
    )
    nodes: int | None = option("Emulate this many nodes on this machine.")
    link: str | None = option("The bandwidth of each emulated node, such as 1gbit.")
    methods: str = option(
        "The methods beside your job, with commas. Also powersgd(RANK), a format such as int4, or an "
        "algorithm such as diloco.",
        ",".join(DEFAULT_METHODS),
    )
    steps: int | None = option("Give each method this many steps; default: 200, or fewer if they are slow.")
    minutes: float | None = option("Train for about this long in all, instead of --steps.")
    output_dir: Path = option(
        "Gets a new folder for the plot, the JSON file and the logs.", Path("runs/compare")
    )
    allow_writes: bool = option(
        "Let the script change your files, on a machine that cannot throw its changes away.", False
    )
    num_machines: int | None = option("As in `accelerate launch`.")
    num_processes: int | None = option(
        "As in `accelerate launch`. With --nodes, the default is one for each."
    )
    machine_rank: int | None = option("As in `accelerate launch`.")
    main_process_ip: str | None = option("As in `accelerate launch`.")
    main_process_port: int | None = option("As in `accelerate launch`. The next port is needed too.")
    mixed_precision: str | None = option("As in `accelerate launch`.")

    def run(self) -> None:
        """Check the flags, and run this machine's part of the comparison."""
        script = self._check_script()
        self._check_flags()
        methods = parse_methods(self.methods)
        folder = self.output_dir / time.strftime("%Y-%m-%d_%H-%M-%S")
        with exit_on_signals(signal.SIGINT), ExitStack() as stack:
            cluster, conditions = self._emulate_cluster(stack) if self.nodes else self._read_cluster()
            from hf_decentral.tools.bench.compare import compare
            from hf_decentral.tools.bench.compare_nodes import TrialLauncher

            logs = folder / (f"logs_of_node_{cluster.rank}" if cluster.rank else "logs")
            check_writable(logs / "stock.0.log")
            check_sandbox(self.allow_writes)
            launcher = stack.enter_context(closing(TrialLauncher(cluster, script, logs, self.allow_writes)))
            if cluster.rank == 0:
                compare(launcher, methods, self.steps, self.minutes, folder, conditions)
            else:
                launcher.follow()
                say("Node 0 has ended the comparison, and prints the results.")

    def _check_script(self) -> list[str]:
        if not self.script:
            raise SettingsError(
                "no script was given",
                "expected a training script and its arguments, after the flags",
                "run: hf-decentral compare --nodes 2 --link 1gbit train.py ARGS",
            )
        if find_optim_flag(self.script).lower().startswith("accumadam"):
            raise SettingsError(
                "the script's arguments have --optim accumadam",
                "expected your job as it runs without this package; the method gossip adds that optimizer",
                "leave that flag out",
            )
        if self.script[0] in DEFAULT_METHODS:
            raise SettingsError(
                f"the method {self.script[0]} stands in the place of the script",
                "expected commas between the methods, and no spaces",
                f"give --methods {self.methods},{self.script[0]}",
            )
        if self.module:
            find_runnable_module_spec(self.script[0])
            return ["-m", *self.script]
        check_script_exists(self.script[0])
        return self.script

    def _check_flags(self) -> None:
        if self.steps is not None and self.minutes is not None:
            raise SettingsError(
                "--steps was given with --minutes", "each sets the length of the trials", "leave one out"
            )
        if self.steps is not None and self.steps < FEWEST_STEPS:
            raise out_of_range_error("--steps", self.steps, f"{FEWEST_STEPS} or more", "give 200")
        if self.minutes is not None and not 0 < self.minutes <= 10_000:
            raise out_of_range_error("--minutes", self.minutes, "more than 0, up to 10,000", "give 10")
        if self.mixed_precision not in (None, "no", "fp16", "bf16", "fp8"):
            raise out_of_range_error(
                "--mixed_precision", self.mixed_precision, "no, fp16, bf16 or fp8", "give bf16"
            )
        if (self.nodes is None) != (self.link is None):
            raise SettingsError(
                "only one of --nodes and --link was given",
                "an emulated cluster needs both, and a real one neither",
                "give --nodes 2 --link 1gbit, or a cluster's --config_file",
            )
        if self.nodes is not None and not 2 <= self.nodes <= _MOST_EMULATED_NODES:
            raise out_of_range_error("--nodes", self.nodes, f"2 to {_MOST_EMULATED_NODES}", "give 2")
        given = [
            name for name in _LAUNCHER_FLAGS if getattr(self, name) is not None and name != "num_processes"
        ]
        if self.nodes and given:
            raise SettingsError(
                f"--{given[0]} was given with --nodes",
                "it describes a real cluster, and --nodes emulates one",
                "leave one of them out",
            )

    def _emulate_cluster(self, stack: ExitStack) -> tuple[Cluster, str]:
        """Return the emulated cluster, which lasts as long as ``stack``, and sentences that describe it."""
        nodes = self.nodes or 0
        link = normalize_bit_rate_flag("--link", self.link or "")
        if link == "none":
            raise out_of_range_error("--link", self.link, "a bandwidth", "give 10gbit")
        config = self.config_file or find_bundled_file("accelerate_configs", "allreduce.yaml")
        settings = read_launch_file(config, "--config_file")
        per_node = _divide_processes(nodes if self.num_processes is None else self.num_processes, nodes)
        gpus = _count_gpus(settings)
        if 0 < gpus < per_node:
            expected = f"at most {gpus} for each node, as many as this machine has GPUs"
            raise out_of_range_error("--num_processes", self.num_processes, expected, "give fewer")
        from hf_decentral.tools.bench.compare_nodes import Cluster

        hosts = emulate_hosts(stack, link, nodes)
        cluster = Cluster(
            config, self._list_flags(), nodes, per_node, hosts.get_ip_address(0), 29500, 0, hosts, gpus > 0
        )
        conditions = f"{nodes} nodes with links of {format_link_rate(link)} are emulated on "
        conditions += "this machine's GPUs." if gpus else "this machine's CPU."
        if nodes * per_node > (gpus or len(list_cores())):
            conditions += " They take turns to compute, which makes one machine look faster than it would be."
        if not gpus:
            conditions += " GPUs compute faster, so this link would slow them more."
        return cluster, conditions

    def _read_cluster(self) -> tuple[Cluster, str]:
        """Return the cluster of the launch file and the flags, and a sentence that describes it."""
        config = self.config_file or find_default_launcher_config()
        settings = read_launch_file(config, "--config_file") if config else {}
        if int(os.environ.get("SLURM_STEP_NUM_NODES", "0")) > 1:
            settings |= _read_slurm_step()
        settings |= {name: getattr(self, name) for name in _LAUNCHER_FLAGS if getattr(self, name) is not None}
        nodes = _read_number(settings, "num_machines", 1)
        if nodes < 2 or not settings.get("main_process_ip"):
            raise SettingsError(
                f"{config or 'the command'} describes no cluster",
                "expected num_machines of 2 or more, and node 0's main_process_ip",
                "give your cluster's --config_file, or emulate one with --nodes 2 --link 1gbit",
            )
        rank = _read_number(settings, "machine_rank", 0)
        if not 0 <= rank < nodes:
            raise out_of_range_error("machine_rank", rank, f"0 to {nodes - 1}", "give each node its number")
        port = _read_number(settings, "main_process_port", 29500)
        if not 0 < port < 65535:
            raise out_of_range_error("main_process_port", port, "1 to 65534", "give 29500")
        per_node = _divide_processes(_read_number(settings, "num_processes", nodes), nodes)
        uses_gpus = _count_gpus(settings) > 0
        from hf_decentral.tools.bench.compare_nodes import Cluster

        config = config or find_bundled_file("accelerate_configs", "allreduce.yaml")
        address = str(settings["main_process_ip"])
        cluster = Cluster(config, self._list_flags(), nodes, per_node, address, port, rank, None, uses_gpus)
        workers = f"{per_node} {'GPU' if uses_gpus else 'CPU worker'}{'s' if per_node > 1 else ''}"
        return cluster, f"{nodes} nodes train, with {workers} each."

    def _list_flags(self) -> tuple[str, ...]:
        return (f"--mixed_precision={self.mixed_precision}",) if self.mixed_precision else ()


def _read_slurm_step() -> dict[str, int | str]:
    """Return the launcher's settings for the nodes on which ``srun`` has started this command."""
    job = SlurmJob.from_environment()
    tasks = int(os.environ["SLURM_STEP_NUM_TASKS"])
    nodes = int(os.environ["SLURM_STEP_NUM_NODES"])
    if not tasks == nodes == job.nodes:
        raise SettingsError(
            f"srun has started {tasks} tasks on {nodes} of the job's {job.nodes} nodes",
            "expected one task on each node of the job, which starts a process for each GPU",
            f"give srun --nodes {job.nodes} --ntasks-per-node 1",
        )
    own = {"num_processes": nodes * job.workers_per_node, "machine_rank": int(os.environ["SLURM_NODEID"])}
    return job.read_machine_settings(nodes) | own


def _read_number(settings: dict[str, Any], name: str, default: int) -> int:
    value = default if settings.get(name) is None else settings[name]
    if not str(value).removeprefix("-").isdecimal():
        raise out_of_range_error(name, value, "a whole number", "correct the config file")
    return int(value)


def _divide_processes(processes: int, nodes: int) -> int:
    if processes < nodes or processes % nodes:
        expected = f"a multiple of the {nodes} nodes"
        raise out_of_range_error("num_processes", processes, expected, "count the GPUs of all nodes")
    return processes // nodes


def _count_gpus(settings: dict[str, Any]) -> int:
    """Return the GPUs of this machine, or 0 if the launch file asks for CPUs."""
    import torch

    asks_for_cpus = settings.get("use_cpu") is True
    if not (asks_for_cpus or torch.cuda.is_available()):
        check_gpus_are_usable()
    gpus = 0 if asks_for_cpus else torch.cuda.device_count()
    if not gpus and settings.get("distributed_type") in ("FSDP", "DEEPSPEED"):
        raise SettingsError(
            f"the config file asks for {settings['distributed_type']}, and the comparison would run on CPUs",
            "expected GPUs, since on CPUs Accelerate would run your job under DDP instead",
            "run it on a machine with a GPU, or leave out --config_file to compare under DDP",
        )
    return gpus


def register_command(app: typer.Typer) -> None:
    """Add the subcommand, with a parser that leaves all words after the script to the script."""
    add_command(app, "compare", CompareCommand, context_settings={"allow_interspersed_args": False})

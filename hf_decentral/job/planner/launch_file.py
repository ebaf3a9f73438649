"""Write the planner's recommendation as a config file and a command of ``accelerate launch``."""

from __future__ import annotations

import shlex
from pathlib import Path
from textwrap import wrap

from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.job.planner.assumed import check_equal_host_sizes, count_workers_per_host
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.measured import ClusterProfile
from hf_decentral.job.planner.planning import Recommendation
from hf_decentral.sync.codecs.gradients.formats import PLAIN

_LAUNCH_TEMPLATE = """\
# Written by hf-decentral plan for {machines}.
{why}
compute_environment: LOCAL_MACHINE
distributed_type: {distributed}
num_machines: {hosts}
num_processes: {workers}
{address}
main_training_function: main
{precision}
downcast_bf16: 'no'
rdzv_backend: static
same_network: true
use_cpu: false                # the scripts use CPUs by themselves where there is no accelerator
gpu_ids: all{sharding}
# Accelerate ignores this section without an MPI host file, so hf_decentral keeps its settings here.
mpirun_config:
"""
_MULTI_HOST_LINES = """\
machine_rank: 0               # 0, 1, 2, ...: different on each machine
main_process_ip: 192.0.2.1    # replace it by the address of machine 0
main_process_port: 29500"""
_SINGLE_HOST_LINES = """\
machine_rank: 0
main_process_port: 0          # any free port"""
_FSDP_LINES = """
fsdp_config:
  fsdp_version: 2
  fsdp_auto_wrap_policy: TRANSFORMER_BASED_WRAP
  fsdp_reshard_after_forward: true
  fsdp_state_dict_type: FULL_STATE_DICT
  fsdp_offload_params: {offloads}"""
_REPLICA_LINES = """
parallelism_config:
  parallelism_config_dp_replicate_size: {hosts}
  parallelism_config_dp_shard_size: {gpus}"""
_DEFAULT_PRECISION_LINE = "mixed_precision: 'no'         # or 'bf16', 'fp16': as your script needs"


def format_launch_command(profile: ClusterProfile, file: Path) -> str:
    """Return the ``accelerate launch`` command for the config file ``file``, with a note on any placeholders
    in it.
    """
    command = f"accelerate launch --config_file {shlex.quote(str(file))}"
    hosts = len(count_workers_per_host(profile))
    if hosts == 1:
        return f"{command} train.py  # your script"
    return (
        f"Run on each machine, with its RANK (0 to {hosts - 1}) and the ADDRESS of machine 0:\n"
        f"{command} --machine_rank RANK --main_process_ip ADDRESS train.py  # your script"
    )


def format_setting_lines(profile: ClusterProfile, recommendation: Recommendation) -> list[str]:
    """Return the lines under ``mpirun_config`` that select the recommended configuration."""
    if recommendation.method:
        settings = {"method": recommendation.method}
    else:
        settings = {"topology": recommendation.topology}
        if recommendation.codec != PLAIN:
            settings["averaging"] = recommendation.codec
        settings = {name: f"'{value}'" if "(" in value else value for name, value in settings.items()}
    if recommendation.optim is not None:
        settings["optim"] = recommendation.optim
    if "balance" in profile.about:
        settings["balance"] = profile.about["balance"]
    if profile.about.get("same_batch"):
        settings["same_batch"] = "true"
    return [f"  decentral_{name}: {value}" for name, value in settings.items()]


def format_launch_file(profile: ClusterProfile, recommendation: Recommendation) -> str:
    """Return the text of an ``accelerate launch`` config file for the recommended configuration.

    Raises:
        SettingsError: hosts have unequal numbers of workers.
    """
    sizes = count_workers_per_host(profile)
    check_equal_host_sizes(sizes)
    several = len(sizes) > 1
    known = profile.about.get("mixed_precision")
    each = f"{sizes[0]} workers" if sizes[0] > 1 else f"{sizes[0]} worker"
    settings = format_setting_lines(profile, recommendation)
    # The launcher's name for one process per worker, on CPUs too. YAML reads a bare NO as false.
    distributed = "MULTI_GPU" if profile.workers > 1 else "'NO'"
    sharding = ""
    if (job := Job.from_profile(profile)).is_sharded:
        distributed = "FSDP"
        sharding = _FSDP_LINES.format(offloads=str(job.is_offloaded).lower())
        is_stock_job = (recommendation.topology, recommendation.codec) == (ALLREDUCE, PLAIN)
        if several and is_stock_job and not recommendation.method:
            sharding += _REPLICA_LINES.format(hosts=len(sizes), gpus=sizes[0])  # or FSDP spans all machines
    text = _LAUNCH_TEMPLATE.format(
        machines=f"{len(sizes)} machines with {each} each" if several else "one machine",
        why="\n".join(
            wrap(recommendation.why, 110, initial_indent="# ", subsequent_indent="# ", break_on_hyphens=False)
        ),
        distributed=distributed,
        sharding=sharding,
        hosts=len(sizes),
        workers=profile.workers,
        address=_MULTI_HOST_LINES if several else _SINGLE_HOST_LINES,
        precision=f"mixed_precision: '{known}'" if known else _DEFAULT_PRECISION_LINE,
    )
    return text + "".join(f"{line}\n" for line in settings)

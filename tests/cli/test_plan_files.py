"""Each kind of file that ``plan --write`` writes trains the example script, by the printed command."""
# ruff: noqa: F811  # the tests take the imported fixture by its name

import re

import pytest

from tests import warm
from tests.cli.plan_command import typed  # noqa: F401
from tests.launch.rig import Machines, needs_namespaces
from tests.script_patches.cluster_guide import EXAMPLE, SHARDS_ON_CPUS
from tests.versions import needs_fsdp_on_cpus

SMALL = "--params 124M --step-seconds 1"
LARGE = "--params 7B --step-seconds 4 --workers-per-host 2 --intra-link nvlink"
JOBS = {
    "one worker": (SMALL, "distributed_type: 'NO'"),
    "balanced": (f"{SMALL} --hosts 2 --link 2gbit --speeds 2,1 --same-batch", "balance: speed"),
    "a schedule": (f"{SMALL} --hosts 2 --link 1gbit --topology every(4,complete) --averaging bf16", "'every"),
    "sharded gossip": (f"{LARGE} --hosts 2 --link 1gbit", "method: auto"),
    "sharded compression": (f"{LARGE} --hosts 2 --link 25gbit --topology allreduce", "method: compression"),
    "sharded named gossip": (f"{LARGE} --hosts 2 --link 1gbit --averaging int4 --gpu-memory 130", "'every"),
    "sharded replicas": (f"{LARGE} --hosts 2 --link 800gbit --averaging plain", "dp_replicate_size: 2"),
    "sharded on one machine": (LARGE, "distributed_type: FSDP"),
}


@pytest.mark.ci_cells("a schedule")
@needs_namespaces
@needs_fsdp_on_cpus
@pytest.mark.processes
@pytest.mark.parametrize(("flags", "line"), JOBS.values(), ids=JOBS)
def test_the_file_launches(typed, tmp_path, flags, line):
    file = tmp_path / "job.yaml"
    code, out, _ = typed(*flags.split(), "--write", str(file))
    assert code == 0 and line in file.read_text()
    [command] = re.findall(r"accelerate launch (--config_file .*) # your script", out)
    with Machines(tmp_path) as machines:
        nodes = []
        for node in range(2 if "RANK" in command else 1):
            (machines.folders[node] / "train.py").write_text(SHARDS_ON_CPUS * (LARGE in flags) + EXAMPLE)
            words = command.replace("RANK", str(node)).replace("ADDRESS", machines.address(0)).split()
            words += ["--output_dir=out", "--max_steps=2"]
            nodes.append(machines.start(node, [warm.PYTHON, "-m", "accelerate.commands.launch", *words]))
        assert {node.end() for node in nodes} == {0}, "".join(node.output for node in nodes)
    assert (machines.folders[0] / "out/model.safetensors").is_file()

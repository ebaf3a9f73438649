"""The config files of the methods hold the manual's blocks, and train on two emulated nodes."""

import pytest
import yaml
from safetensors.torch import load_file

from tests import warm
from tests.features.auto.links import SHORT_TRIAL
from tests.launch.rig import Machines, needs_namespaces
from tests.manual import ROOT, read_blocks

CONFIGS = ROOT / "accelerate_configs"
EXAMPLE = ROOT / "scripts/examples/train.py"


@pytest.mark.parametrize("name", ["auto", "auto_fsdp", "auto_deepspeed"])
def test_a_file_for_several_nodes_has_only_the_guides_setting(name):
    file = yaml.safe_load((CONFIGS / f"{name}.yaml").read_text())
    blocks = [yaml.safe_load(block) for block in read_blocks("start/cluster.md", "yaml")]
    assert {"mpirun_config": file["mpirun_config"]} in blocks
    assert file["mpirun_config"] == {"decentral_method": "auto"}


@pytest.mark.exhaustive
@needs_namespaces
@pytest.mark.processes
@pytest.mark.parametrize(
    ("method", "phrases"),
    [
        ("gossip", ["2 workers on 2 machines choose how to gossip", "accumadam", "topology auto: "]),
        (
            "auto",
            ["hf-decentral: 2 machines (cpu), ", "with your adamw", "without this package: ", "details: "],
        ),
    ],
)
def test_a_file_trains_an_unmodified_script_on_two_nodes(tmp_path, method, phrases):
    file = (
        (CONFIGS / "auto.yaml").read_text().replace("decentral_method: auto", f"decentral_method: {method}")
    )
    launch = [warm.PYTHON, "-m", "accelerate.commands.launch", "--config_file=job.yaml", "--num_processes=2"]
    script = ["train.py", "--output_dir=out", "--max_steps=50"]
    # No processor is so slow that it would hide this link, and so keep the job the stock job.
    with Machines(tmp_path, rate="2mbit" if method == "auto" else "200mbit") as machines:
        nodes = []
        for rank, folder in enumerate(machines.folders):
            (folder / "job.yaml").write_text(file.replace("192.0.2.1", machines.address(0)))
            (folder / "train.py").write_text(SHORT_TRIAL + EXAMPLE.read_text())
            nodes.append(machines.start(rank, [*launch, f"--machine_rank={rank}", *script]))
        assert [node.end() for node in nodes] == [0, 0], nodes[0].output + nodes[1].output
    for phrase in phrases:
        assert phrase in nodes[0].output.lower(), nodes[0].output
    first, second = (load_file(folder / "out/model.safetensors") for folder in machines.folders)
    assert all(first[name].equal(second[name]) for name in first)

"""The guide "On a cluster" on two emulated nodes, and nodes that lack its settings."""

import re

import pytest
import yaml
from safetensors.torch import load_file

from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.tools.experiments.paper import PUBLISHED
from tests import warm
from tests.features.auto.links import SHORT_TRIAL
from tests.launch.rig import Machines, needs_namespaces
from tests.manual import ROOT, read_blocks, read_page
from tests.script_patches.cluster_guide import (
    AUTO_BLOCK,
    COMMANDS,
    COMPRESSION_BLOCK,
    DDP_FILE,
    DEEPSPEED_BLOCK,
    EXAMPLE,
    FSDP_BLOCK,
    GOSSIP_BLOCK,
    LAUNCHES,
    SHARDS_ON_CPUS,
    TWO_LINES,
)
from tests.versions import needs_fsdp_on_cpus

LOOP = """
import torch
from accelerate import Accelerator

accelerator = Accelerator(cpu=True)
model = torch.nn.Linear(2, 2)
accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
"""
TRAINER = """
import torch
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x):
        return (super().forward(x).square().mean(),)

settings = {"output_dir": "out", "use_cpu": True, "max_steps": 2, "save_strategy": "no"}
args = TrainingArguments(**settings)
model = Model(2, 2)
Trainer(model, args, train_dataset=[{"x": x} for x in torch.randn(32, 2)]).train()
print("weights", model.bias.tolist())
"""
FLAG = ["--optim", "accumadam"]
SHORT_WAITS = """
import os; os.environ["HF_DECENTRAL_ALLOW_DIFFERENT"] = "script"  # only one node's has these lines
import hf_decentral.sync.replicas.presence as p
p._PATIENCE_SECONDS = 1; p._GRACE_SECONDS = 0.5; p._WATCH_SECONDS = 0.2
"""


def read_shipped_file(library):
    """Return a shipped config file, set to gossip, with the guide's number of processes."""
    file = (ROOT / f"accelerate_configs/auto_{library}.yaml").read_text()
    file = file.replace("decentral_method: auto", "decentral_topology: auto")
    return file.replace("num_processes: 8", "num_processes: 4")


def read_published_results():
    return read_page("guides/reproducing.md").split("## The published results")[1].split("\n## ")[0]


def start_node(machines, node, script, lines, words, *launcher_flags, has_hook=True, file=DDP_FILE):
    """Start a command of the guide, with its config file and these further lines."""
    folder = machines.folders[node]
    (folder / "train.py").write_text(script)
    (folder / "cluster.yaml").write_text(file.replace("192.0.2.1", machines.address(0)) + lines)
    python = [warm.PYTHON] if has_hook else ["env", "HF_DECENTRAL_AUTORUN=0", warm.PYTHON]
    return machines.start(node, [*python, "-m", "accelerate.commands.launch", *launcher_flags, *words[2:]])


@needs_namespaces
@pytest.mark.processes
def test_the_guide_trains_on_two_nodes_of_two_workers(tmp_path):
    # The second node is late for the process group, and again for the training.
    late = "import time; time.sleep(4)\n" + EXAMPLE.replace(
        "    set_seed(args", "    time.sleep(2)\n    set_seed(args"
    )
    with Machines(tmp_path) as machines:
        nodes = [
            start_node(machines, node, script, GOSSIP_BLOCK, [*LAUNCHES[node], "--max_steps=60"])
            for node, script in enumerate([SHORT_WAITS + SHORT_TRIAL + EXAMPLE, SHORT_TRIAL + late])
        ]
        assert [node.end() for node in nodes] == [0, 0], nodes[0].output + nodes[1].output
    output = nodes[0].output
    assert "still waiting for node 1 (workers 2, 3)" in output and "still waiting" not in nodes[1].output
    assert output.count("writes no checkpoint when a machine fails") == 1
    assert "2 workers of 2 processes on 2 machines" in output and output.count("\n  gain ") == 1
    assert not re.search("same-batch|--ssh|--setup|hf-decentral launch|machine alone|leave it", output), (
        output
    )
    first, second = (load_file(folder / "runs/mine/model.safetensors") for folder in machines.folders)
    assert all(first[name].equal(second[name]) for name in first)


@pytest.mark.exhaustive
@needs_namespaces
@needs_fsdp_on_cpus
@pytest.mark.processes
@pytest.mark.parametrize("block", ["", FSDP_BLOCK, DEEPSPEED_BLOCK], ids=["ddp", "fsdp", "deepspeed"])
def test_gradient_compression_keeps_the_optimizer_and_chooses_a_format(tmp_path, block):
    file = DDP_FILE.replace("distributed_type: MULTI_GPU\n", block) if block else DDP_FILE
    script = SHARDS_ON_CPUS * bool(block) + SHORT_TRIAL + EXAMPLE
    with Machines(tmp_path) as machines:
        nodes = [
            start_node(machines, node, script, COMPRESSION_BLOCK, [*words, "--max_steps=40"], file=file)
            for node, words in enumerate(LAUNCHES)
        ]
        assert [node.end() for node in nodes] == [0, 0], nodes[0].output + nodes[1].output
    output = nodes[0].output
    assert "auto chose " in output and "accumadam" not in output.partition("auto chose ")[0], output
    assert (machines.folders[0] / "runs/mine/model.safetensors").is_file()


@pytest.mark.exhaustive
@needs_namespaces
@needs_fsdp_on_cpus
@pytest.mark.processes
@pytest.mark.parametrize("block", [FSDP_BLOCK, DEEPSPEED_BLOCK], ids=["fsdp", "deepspeed"])
def test_the_shipped_files_train_sharded_jobs(tmp_path, block):
    script = SHORT_TRIAL + EXAMPLE.replace(
        "    trainer.train(", "    print(trainer.accelerator.distributed_type)\n    trainer.train("
    )
    file = read_shipped_file(block.split()[1].lower())
    with Machines(tmp_path) as machines:
        nodes = [
            start_node(
                machines, node, SHARDS_ON_CPUS + script, "", [*words, *FLAG, "--max_steps=50"], file=file
            )
            for node, words in enumerate(LAUNCHES)
        ]
        assert [node.end() for node in nodes] == [0, 0], nodes[0].output + nodes[1].output
    for phrase in (f"DistributedType.{block.split()[1]}", "2 workers of 2 processes", "topology auto: "):
        assert phrase in nodes[0].output, nodes[0].output
    saved = load_file(machines.folders[0] / "runs/mine/model.safetensors")
    assert all(weight.numel() and weight.isfinite().all() for weight in saved.values())


@needs_namespaces
@pytest.mark.processes
@pytest.mark.parametrize(("stock", "script"), [(0, EXAMPLE), (1, LOOP)], ids=["Trainer", "loop"])
def test_a_node_without_the_lines_is_named_and_both_end(tmp_path, stock, script):
    script = script.replace("set_defaults(", "set_defaults(use_cpu=True, ")
    nodes = []
    with Machines(tmp_path) as machines:
        for node in (0, 1):
            words = LAUNCHES[node][: LAUNCHES[node].index("train.py") + 1]
            given = (script, "") if node == stock else (SHORT_WAITS + script, TWO_LINES)
            nodes.append(start_node(machines, node, *given, words, "--num_processes=2"))
        assert all(node.end() for node in nodes)
    output = nodes[1 - stock].output
    assert f"runs without hf-decentral on node {stock} (worker {stock}), but with it on" in output, output
    assert "LaunchError" in output and "decentral_* lines" in output


@needs_namespaces
@pytest.mark.processes
def test_a_first_node_that_refuses_the_flag_leaves_nobody_waiting(tmp_path):
    gated = "import os, time\nwhile not os.path.exists('gate'): time.sleep(0.1)\n" + SHORT_WAITS + EXAMPLE
    with Machines(tmp_path) as machines:
        first = start_node(machines, 0, EXAMPLE, "", LAUNCHES[0] + FLAG, "--num_processes=2", has_hook=False)
        second = start_node(machines, 1, gated, TWO_LINES, LAUNCHES[1] + FLAG, "--num_processes=2")
        assert first.end() and "accumadam" in first.output
        (machines.folders[1] / "gate").touch()
        assert second.end() and "The launcher of node 0" in second.output, second.output


@needs_namespaces
@pytest.mark.processes
def test_another_node_that_refuses_the_flag_leaves_nobody_waiting(tmp_path):
    nodes = []
    with Machines(tmp_path, count=3) as machines:
        for node in range(3):
            given = (EXAMPLE, "") if node == 1 else (SHORT_WAITS + EXAMPLE, TWO_LINES)
            words = [str(node) if word == "0" else word for word in LAUNCHES[0] + FLAG]
            flags = "--num_machines=3", "--num_processes=3"
            nodes.append(start_node(machines, node, *given, words, *flags, has_hook=node != 1))
        assert all(node.end() for node in nodes)
    assert "accumadam" in nodes[1].output
    assert re.search(r"has ended while the job waited for nodes? 1\b", nodes[0].output), nodes[0].output


@needs_namespaces
@pytest.mark.processes
def test_a_node_that_attaches_the_plugin_late_trains_with_the_others(tmp_path):
    ours = (
        "import time; time.sleep(3)\n"
        "from hf_decentral import DecentralizedTrainer as Trainer, DecentralizedTrainingArguments\n"
        "args = DecentralizedTrainingArguments(**settings, topology='auto')\n"
    )
    late = TRAINER.replace("model = Model", ours + "model = Model")
    with Machines(tmp_path) as machines:
        nodes = [
            start_node(machines, node, *given, LAUNCHES[node][:7], "--num_processes=2")
            for node, given in enumerate([(SHORT_WAITS + TRAINER, TWO_LINES), (late, "")])
        ]
        assert [node.end() for node in nodes] == [0, 0], nodes[0].output + nodes[1].output
    assert "still waiting for node 1" in nodes[0].output
    assert nodes[0].expect("weights .*") == nodes[1].expect("weights .*")


@pytest.mark.parametrize(
    ("stem", "block"), [("auto", ""), ("auto_fsdp", FSDP_BLOCK), ("auto_deepspeed", DEEPSPEED_BLOCK)]
)
def test_the_shipped_files_have_the_guides_settings(stem, block):
    shipped = yaml.safe_load((ROOT / f"accelerate_configs/{stem}.yaml").read_text())
    shown = yaml.safe_load(DDP_FILE + block + AUTO_BLOCK)
    assert {name for name in shown if shown[name] != shipped[name]} == {"num_processes"}


def test_the_readme_and_the_variable_have_the_guides_setting():
    setting = {"mpirun_config": {"decentral_method": "auto"}}
    assert yaml.safe_load(AUTO_BLOCK) == setting and ["export", "DECENTRAL_METHOD=auto"] in COMMANDS
    assert setting in map(yaml.safe_load, read_blocks(ROOT / "README.md", "yaml"))


def test_the_readme_has_the_papers_losses():
    readme = read_page(ROOT / "README.md")
    losses = re.findall(r"2\.8\d{3}", read_published_results())
    assert "| validation loss | {} | {} |".format(*losses) in readme


def test_the_reference_gives_the_method_of_every_config_file():
    lines = read_page("reference/settings.md").splitlines()
    rows = [line for line in lines if re.match(r"\| `\w+\.yaml`", line)]
    methods = {name: row.split("|")[3] for row in rows for name in re.findall(r"\w+\.yaml", row)}
    assert methods.keys() == {path.name for path in (ROOT / "accelerate_configs").glob("*.yaml")}
    for name, method in methods.items():
        run = resolve_settings({}, {"DECENTRAL_CONFIG": str(ROOT / "accelerate_configs" / name)})
        assert ("gossip" in method, "4 bits" in method) == (run.strategy.uses_gossip, run.averaging == "int4")


def test_the_table_has_the_papers_figures():
    rows = [line for line in read_published_results().splitlines() if line.startswith("| ")][1:]
    tasks = [("gpt2", "val_loss"), ("gpt2", "seconds"), ("translation", "bleu"), ("translation", "seconds")]
    for row, (task, metric) in zip(rows, [*tasks, ("translation-en-fr", "bleu")], strict=True):
        results = {
            result.topology: round(result.mean / 3600, 1) if metric == "seconds" else result.mean
            for result in PUBLISHED[task].figures
            if result.metric == metric and (result.topology == "allreduce" or "accum" in result.optim)
        }
        shown = [float(re.search(r"[\d.]+", cell)[0]) for cell in row.split("|")[-3:-1]]
        assert shown == [results["allreduce"], results["aer"]], row

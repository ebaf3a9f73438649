"""`hf-decentral compare`: its flags, its verdicts, and whole comparisons that must harm nothing."""

import json
import math
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from hf_decentral.errors import DecentralizedError
from hf_decentral.tools.bench import compare_nodes
from hf_decentral.tools.bench.compare_methods import parse_method, parse_methods
from hf_decentral.tools.bench.compare_results import Comparison, summarize
from hf_decentral.tools.bench.gpu_nodes import Nodes
from hf_decentral.tools.bench.launch import reserve_port
from tests.tools.bench import typed

FSDP_CONFIG = Path(__file__).parents[3] / "accelerate_configs/auto_fsdp.yaml"
EMULATED = "--nodes 2 --link 1gbit"
MODEL = """
import os, pathlib, shutil, torch
class Net(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}
model = Net(64, 64)  # without a seed
rows = [{"x": x, "labels": 2 * x} for x in torch.randn(4096, 64)]
"""
TRAINER = """
if os.environ["GLOO_SOCKET_IFNAME"] == "lo":  # it can download
    pathlib.Path("out/data.txt").write_text("samples")
pathlib.Path("out/data.txt").read_text()
from transformers import EarlyStoppingCallback, Trainer, TrainingArguments
arguments = TrainingArguments(
    "out", max_steps=500, learning_rate=0.03, save_steps=2, eval_strategy="steps", eval_steps=2,
    load_best_model_at_end=True, push_to_hub=True, hub_model_id="nobody/nothing", report_to="tensorboard",
)
trainer = Trainer(model, arguments, None, rows, rows, callbacks=[EarlyStoppingCallback()])
trainer.train(resume_from_checkpoint="out/checkpoint-1")
trainer.save_model()
"""
LOOP = """
from accelerate import Accelerator
from safetensors.torch import save_file
torch.save(model.state_dict(), "out/checkpoint-1/model.bin")
save_file(model.state_dict(), "out/results.json")
os.makedirs(f"out/run-{os.environ.get('RANK')}")
accelerator = Accelerator(gradient_accumulation_steps=2, log_with="tensorboard", project_dir="out")
accelerator.init_trackers("run")
loader = torch.utils.data.DataLoader(rows[:256], 4)
model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.03), loader)
accelerator.load_state("out/checkpoint-1")
for batch in loader:
    with accelerator.accumulate(model):
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
    accelerator.log({"x": 1})
shutil.rmtree("out/checkpoint-1")
accelerator.save_state("out/checkpoint-2")
os.rename("out/checkpoint-2", "out/checkpoint-4")
torch.save(model.state_dict(), "out/model.pt")
os.makedirs("out/checkpoint-3/more", exist_ok=True)
pathlib.Path("out/checkpoint-3/more/step.json").write_text("3")
shutil.copy2("out/checkpoint-3/more/step.json", "out/results.json")
pathlib.Path("out/results.json").write_text("new")
with open("out/results.json", "a") as file:
    file.write("more")
"""
OLD_FILES = {"out/checkpoint-1/model.bin": "weights", "out/results.json": "old"}


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (EMULATED, "no script"),
        (f"{EMULATED} missing.py", "missing.py"),
        (f"{EMULATED} -m no_such_module", "no_such_module"),
        (f"{EMULATED} train.py --optim accumadam", "leave that flag out"),
        (f"{EMULATED} --methods atuo train.py", "auto"),
        (f"{EMULATED} --methods , train.py", "names no method"),
        (f"{EMULATED} --steps 1 train.py", "20 or more"),
        (f"{EMULATED} --methods auto gossip train.py", "--methods auto,gossip"),
        (f"{EMULATED} --config_file {FSDP_CONFIG} train.py", "expected GPUs"),
        (f"{EMULATED} --minutes nan train.py", "more than 0"),
        (f"{EMULATED} --steps 90 --minutes 1 train.py", "leave one out"),
        (f"{EMULATED} --machine_rank 0 train.py", "a real cluster"),
        (f"{EMULATED} --num_processes 3 train.py", "multiple of the 2 nodes"),
        ("--nodes 2 train.py", "needs both"),
        ("--nodes 1 --link 1gbit train.py", "2 to 32"),
        ("--nodes 2 --link fast train.py", "fast"),
        ("--nodes 2 --link none train.py", "a bandwidth"),
        (f"{EMULATED} --mixed_precision half train.py", "fp16, bf16 or fp8"),
        ("--num_machines 2 --main_process_ip 127.0.0.1 --main_process_port 0 train.py", "1 to 65534"),
        ("train.py", "describes no cluster"),
        ("--config_file missing.yaml train.py", "missing.yaml"),
        ("--num_machines 2 --main_process_ip 127.0.0.1 --machine_rank 2 train.py", "0 to 1"),
    ],
)
def test_bad_flags_are_refused_before_any_training(words, told, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    (tmp_path / "train.py").write_text("open('started', 'w')")
    with pytest.raises(DecentralizedError, match=f"(?i){told}"):
        typed.run("compare", words.split())
    assert [path.name for path in tmp_path.iterdir()] == ["train.py"]


def test_bad_clusters_are_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    (tmp_path / "cluster.yaml").write_text("num_machines: two\nmain_process_ip: 127.0.0.1\n")
    with pytest.raises(DecentralizedError, match=r"(?s)num_machines.*a whole number"):
        typed.run("compare", ["--config_file", "cluster.yaml", "train.py"])

    flags = "--num_machines 2 --num_processes 2 --main_process_ip 127.0.0.1 --main_process_port"
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    monkeypatch.setattr(compare_nodes, "_JOIN_SECONDS", 1)
    with pytest.raises(DecentralizedError, match="did not meet"):
        typed.run("compare", [*flags.split(), str(reserve_port() - 1), "train.py"])

    monkeypatch.setattr("hf_decentral.cli.compare._count_gpus", lambda settings: 1)
    with pytest.raises(DecentralizedError, match=r"(?i)at most 1 for each node"):
        typed.run("compare", f"{EMULATED} --num_processes 4 train.py".split())


def test_a_launcher_that_a_signal_ends_is_reported_so(tmp_path):
    commands = [["sleep", "60"], ["sh", "-c", "kill -KILL $$"]]
    with Nodes("trial", tmp_path, commands, [os.environ] * 2) as nodes:
        trial = compare_nodes.LocalTrial(nodes, tmp_path, workers=2)
        while (problem := trial.poll()) is None:
            time.sleep(0.01)
    assert problem == "the launcher was ended by signal 9"


def test_one_machine_runs_first_and_the_users_job_always():
    methods = parse_methods("Gossip, subbit( 8 ),one_machine,diloco,gossip")
    assert [method.name for method in methods[:3]] == ["one_machine", "stock", "gossip"]
    assert methods[3].advice == "Use `decentral_method: compression` and `decentral_averaging: subbit(8)`"
    assert methods[4].advice == "Use `decentral_algorithm: diloco`"


def make_row(name, step_seconds, extra_loss=0.0, steps=100, slope=0.02, is_trainer=True):
    draw = random.Random(0)  # the same samples for all
    lines = [{"is_trainer": is_trainer, "total_steps": 10_000 if is_trainer else None}]
    for step in range(steps):
        loss = 5 - slope * step + draw.gauss(0, 0.2) + extra_loss
        figures = {"sent_bytes": 1e6 * step, "gpu_bytes": 0, "choice": "int4" if name == "auto" else ""}
        lines.append({"time": step * step_seconds, "loss": loss, **figures})
    return summarize(parse_method(name), {0: lines}, nodes=2)


@pytest.mark.parametrize(
    ("rows", "told"),
    [
        (
            [("one_machine", 2), ("stock", 3), ("auto", 1, 0.005)],
            "Use `decentral_method: auto`. It is 3.0 times as fast as your job, and 2.0 times as fast as one "
            "machine. Its loss is the same, within the noise.",
        ),
        ([("one_machine", 1), ("stock", 3), ("auto", 1.5)], "Train on one machine. It is 3.0 times"),
        ([("stock", 1.03), ("auto", 1)], "Keep your job as it is."),
        (
            [("stock", 2), ("gossip", 1, 0.3)],
            "as it is. gossip is 2.0 times as fast as your job, but its loss is 9.",
        ),
        ([("stock", 2), ("gossip", 1, math.nan)], "but its loss is not finite"),
        ([("one_machine", 3, 0.15), ("stock", 2), ("gossip", 1, 0.12)], "Use `decentral_method: gossip`"),
        ([("stock", 2, 0, 30), ("gossip", 1, 0.3, 30)], "too short to judge"),
        ([("stock", 2, 0, 100, 0), ("gossip", 1, 0, 100, 0)], "too short to judge"),
        ([("one_machine", 2), ("stock", 90, 0, 4), ("auto", 1)], "90.0 times as fast as your job"),
        ([("stock", 2, 0, 100, 0), ("gossip", 1, 3, 100, 0)], "Keep your job as it is."),
        ([("one_machine", 3, -1.5), ("stock", 2), ("gossip", 1, 1)], "Keep your job as it is."),
        ([("stock", 5), ("auto", 2), ("gossip", 1, 0, 30)], "were judged, auto (int4) is the fastest"),
        ([("one_machine", 1), ("stock", 9), ("auto", 2)], "If you need all nodes, auto (int4) is"),
        ([("stock", 1)], "Too few methods"),
    ],
)
def test_the_verdict(rows, told):
    assert told in " ".join(Comparison([make_row(*row) for row in rows]).give_verdict())


def test_the_table_has_a_row_for_a_method_that_failed_or_was_cut_short():
    failed = summarize(parse_method("powersgd"), {}, 2, "RuntimeError: [bold]no")
    rows = [make_row("one_machine", 0.65), make_row("stock", 13.1, steps=4), failed, make_row("auto", 0.36)]
    lines = [" ".join(line.split()) for line in Comparison(rows).format_table().splitlines()]
    loss = f"{sum(rows[0].losses[-20:]) / 20:.3f}"
    assert lines[:5] == [
        "method step loss at 100 sent whole job",
        "your job 13.1 s - 1 MB 36.4 h",
        f"one machine 650 ms {loss} - 108 min",
        "PowerSGD (rank 32) failed - - -",
        f"auto (int4) 360 ms {loss} 1 MB 60 min",
    ]
    assert lines[-2:] == [
        "your job was cut short after 4 steps.",
        "PowerSGD (rank 32) failed: RuntimeError: [bold]no",
    ]


def test_a_hook_that_compresses_nothing_is_not_recommended():
    rows = [make_row("stock", 1.3), make_row("powersgd", 1)]
    comparison = Comparison(rows)
    assert comparison.give_verdict() == ["Keep your job as it is."]
    assert comparison.format_table().endswith("sends as much as your job, so the verdict leaves it out.")
    rows[1].sent_bytes /= 10
    assert Comparison(rows).give_verdict()[0].startswith("Use torch's PowerSGD")


def test_one_machine_in_a_loop_is_timed_for_the_samples_of_all_nodes():
    row = make_row("one_machine", 0.5, is_trainer=False)
    assert (row.step_seconds, len(row.seconds), row.losses) == (1.0, 50, [])


def start(folder, *words):
    command = [sys.executable, "-m", "hf_decentral.cli", "compare", *words, "train.py"]
    variables = os.environ | {"HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo", "DECENTRAL_METHOD": "gossip"}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    return subprocess.Popen(command, cwd=folder, env=variables, **pipes)


def write_job(folder, script):
    for name, text in (OLD_FILES | {"train.py": MODEL + script}).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def read_results(folder):
    files = [path for path in (folder / "out").rglob("*") if path.is_file()]
    assert {str(path.relative_to(folder)): path.read_text() for path in files} == OLD_FILES
    assert sorted(os.listdir(folder / "out")) == ["checkpoint-1", "results.json"]
    (path,) = folder.glob("runs/compare/*/compare.json")
    assert path.with_suffix(".png").stat().st_size > 10_000
    return {row["method"]: row for row in json.loads(path.read_text())["methods"]}


@pytest.mark.exhaustive
@pytest.mark.processes
@pytest.mark.needs("root", "iproute2")
def test_a_trainer_on_emulated_nodes_gets_the_same_batches_and_ctrl_c_keeps_its_rows(tmp_path):
    write_job(tmp_path, TRAINER)
    with start(tmp_path, *EMULATED.split(), "--steps", "60", "--methods", "one_machine,int4,gossip") as run:
        output = ""
        for line in run.stdout:
            output += line
            if line.startswith("3/4"):
                run.send_signal(signal.SIGINT)
    assert run.returncode == 130 and "whole job" in output, output
    rows = read_results(tmp_path)
    assert list(rows) == ["stock", "one_machine", "int4"] and rows["stock"]["total_steps"] == 500
    assert rows["one_machine"]["losses"] == pytest.approx(rows["stock"]["losses"], rel=1e-3)
    assert rows["int4"]["losses"][0] == pytest.approx(rows["stock"]["losses"][0])
    assert len(rows["int4"]["losses"]) == 60 and rows["int4"]["loss_gap"] is not None
    assert 4 * 64 * 64 < rows["stock"]["sent_bytes"] > 2 * rows["int4"]["sent_bytes"]


@pytest.mark.processes
def test_a_loop_on_two_nodes_runs_to_its_end_and_a_failing_method_gets_a_row(tmp_path):
    failing = "if os.environ.get('DECENTRAL_AVERAGING') == 'int8' and os.environ['RANK'] == '1': 1 / 0\n"
    write_job(tmp_path, failing + LOOP)
    flags = (
        f"--num_machines 2 --num_processes 2 --main_process_ip 127.0.0.1 --main_process_port {reserve_port()}"
    )
    flags += " --methods int8,bf16_hook --machine_rank"
    runs = [start(tmp_path, *flags.split(), rank) for rank in "01"]
    outputs = [run.communicate(timeout=500)[0] for run in runs]
    assert [run.returncode for run in runs] == [0, 0], outputs
    assert "1,000 steps" in outputs[0] and "int8 failed: ZeroDivisionError" in outputs[0]
    rows = read_results(tmp_path)
    assert len(rows["stock"]["losses"]) == 16 and 3 < rows["stock"]["losses"][0] < 6
    assert rows["bf16_hook"]["losses"] == pytest.approx(rows["stock"]["losses"], rel=0.01)
    assert rows["bf16_hook"]["losses"] != rows["stock"]["losses"]

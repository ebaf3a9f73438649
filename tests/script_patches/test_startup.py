"""The start-up hook: which processes it hands over to ``hf_decentral.run``, and which it leaves alone."""

import json
import os
import py_compile
import shutil
import subprocess
import sys
import venv
import zipapp
from pathlib import Path

import pytest
import torch
from accelerate.commands.launch import launch_command_parser

from hf_decentral.errors import SettingsError
from hf_decentral.hook import launcher, marker, restart
from hf_decentral.job.config.sources import read_raw_settings_with_sources
from tests.scripts.launches import CONFIGS, ROOT, accelerate, environment, torchrun

RUN = ["-m", "hf_decentral.run"]
WORKER = {"LOCAL_RANK": "1", "TORCHELASTIC_RUN_ID": "none", "DECENTRAL_AVERAGING": "int4"}


@pytest.fixture
def worker(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", dict(WORKER))
    return os.environ


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("-u train.py --optim accumadam -m x", "-u RUN train.py --optim accumadam -m x"),
        ("-X faulthandler -Wignore train.py", "-X faulthandler -W ignore RUN train.py"),
        ("-um pkg.train -c", "-u RUN -m pkg.train -c"),
        ("-mpkg.train", "RUN -m pkg.train"),
        ("-- accelerate.py", "RUN accelerate.py"),
        ("-c print(1) train.py", None),
        ("-", None),
        ("", None),
        ("-u -m hf_decentral.run train.py", None),
        ("/venv/bin/hf-decentral bench", None),
        ("/venv/bin/torchrun train.py", None),
        ("-m accelerate.commands.launch train.py", None),
    ],
)
def test_command_lines(worker, words, expected):
    assert restart.build_reexec_arguments(words.split()) == (
        expected and expected.replace("RUN", " ".join(RUN)).split()
    )


@pytest.mark.parametrize(
    "change",
    [
        {"HF_DECENTRAL_AUTORUN": "0"},
        {"DECENTRAL_AVERAGING": "", "DECENTRAL_COMM_TIMEOUT": "5"},
        {"LOCAL_RANK": None},
    ],
    ids=["switched off", "nothing named", "not a worker"],
)
def test_it_leaves_other_processes_alone(worker, change):
    worker.update(change)
    if worker["LOCAL_RANK"] is None:
        del worker["LOCAL_RANK"]
    assert restart.build_reexec_arguments(["train.py"]) is None


@pytest.mark.parametrize(
    ("variables", "is_worker"),
    [
        ("SLURM_PROCID=0 SLURM_NTASKS=4 SLURM_JOB_ID=7 SLURM_STEP_ID=0", True),
        ("OMPI_COMM_WORLD_RANK=1", True),
        ("PMI_RANK=0", True),
        ("SLURM_PROCID=0 SLURM_NTASKS=4 SLURM_JOB_ID=7", False),  # the batch script's own shell
        ("SLURM_PROCID=0 SLURM_NTASKS=1 SLURM_JOB_ID=7 SLURM_STEP_ID=0", False),
    ],
)
def test_a_task_of_srun_or_mpirun_is_a_worker(worker, variables, is_worker):
    del worker["LOCAL_RANK"], worker["TORCHELASTIC_RUN_ID"]
    worker.update(word.split("=") for word in variables.split())
    assert restart.build_reexec_arguments(["train.py"]) == ([*RUN, "train.py"] if is_worker else None)
    assert restart.build_reexec_arguments(["/venv/bin/hf", "download"]) is None


@pytest.mark.parametrize(
    "flags", ["--config r.yaml", "--config_file=job.yaml", "--config none.yaml --accelerate_config job.yaml"]
)
def test_trl_names_the_launchers_file_in_a_flag_or_in_its_recipe(tmp_path, flags):
    (tmp_path / "r.yaml").write_bytes(
        b"# accelerate_config: old.yaml\r\naccelerate_config: 'job.yaml'  # new\r\n"
    )
    words = ["python", "/venv/bin/trl", "sft", *flags.split()]
    assert launcher.extract_launcher_flags(words, tmp_path) == ["--config_file", "job.yaml"]


@pytest.mark.parametrize(
    ("words", "source", "redirected"),
    [
        ("train.py --optim accumadam", "", True),
        ("train.py config.py --optim=AccumAdamW --seed 1", "", True),
        ("-m pkg.train --optim accumadam", "", True),
        ("train.py --optim accumadam", "choices = ['accumadam']  # AccumAdam of hf_decentral", True),
        ("train.py --optim accumadam", "from optimizers import AccumAdamW", False),
        ("train.py --optim accumadam", "from hf_decentral.optimizers import table", False),
        ("train.py --optim accumadam --optim adamw_torch", "", False),
        ("train.py --optim dsgd --output_dir accumadam", "", False),
        ("missing.py --optim accumadam", "", False),
        ("deepspeed train.py --optim accumadam", "", False),
        ("deepspeed --module pkg.train --optim accumadam", "", False),
        ("-m torch.distributed.run train.py --optim accumadam", "", False),
    ],
)
def test_the_optimizers_flag_needs_no_launcher_and_no_setting(worker, words, source, redirected):
    worker.clear()
    Path("train.py").write_text(source)
    Path("deepspeed").touch()
    assert restart.build_reexec_arguments(words.split()) == ([*RUN, *words.split()] if redirected else None)
    assert not worker
    worker["HF_DECENTRAL_AUTORUN"] = "0"
    assert restart.build_reexec_arguments(words.split()) is None


@pytest.mark.ci_cells("torchrun")
@pytest.mark.processes
@pytest.mark.parametrize("workers", [1, 2], ids=["python", "torchrun"])
def test_the_optimizers_flag_alone_trains_a_stock_script(tmp_path, workers):
    launcher = torchrun(workers) if workers > 1 else [sys.executable]  # which runs the installed hook
    words = [*launcher, ROOT / "scripts/examples/train.py", "--optim", "accumadam", "--max_steps=2"]
    ended = subprocess.run(words, cwd=tmp_path, env=environment(), capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    assert ("2 workers on 1 machine gossip" in ended.stderr) == (workers == 2)
    assert "accum_grad" in torch.load(tmp_path / "runs/first/checkpoint-2/optimizer.pt")["state"][0]


@pytest.mark.processes
def test_a_script_that_only_passes_the_flag_on_gets_no_warning(tmp_path):
    (tmp_path / "submit.py").write_text("import subprocess, sys; subprocess.run(['echo', *sys.argv[1:]])")
    words = [sys.executable, "submit.py", "--optim=accumadam"]
    ended = subprocess.run(words, cwd=tmp_path, env=environment(), capture_output=True, text=True)
    assert (ended.stdout, ended.stderr) == ("--optim=accumadam\n", "")


@pytest.mark.parametrize("name", ["TOPLOGY", "AVERAGE", "ALGO", "OPTIMIZER"])
def test_a_misspelt_variable_reaches_the_reader_of_settings(worker, name):
    worker.update({"DECENTRAL_AVERAGING": "", f"DECENTRAL_{name}": "x"})
    assert restart.build_reexec_arguments(["train.py"]) == [*RUN, "train.py"]
    with pytest.raises(SettingsError, match=name.lower()):
        read_raw_settings_with_sources()


def test_a_workers_children_are_left_alone_unless_they_are_workers(worker, monkeypatch):
    Path("helper.py").touch()
    marker.mark_worker({})
    assert restart.build_reexec_arguments(["."]) is None
    marker.mark_as_training_process(True)
    assert restart.build_reexec_arguments(["helper.py"]) == [*RUN, "helper.py"]  # an exec keeps the pid
    monkeypatch.setattr(os, "getpid", os.getppid)
    assert restart.build_reexec_arguments(["helper.py"]) is None
    worker["LOCAL_RANK"] = "2"
    assert restart.build_reexec_arguments(["train.py"]) == [*RUN, "train.py"]


def test_workers_of_a_script_that_ran_without_the_hook_stay_like_it(worker, monkeypatch, capsys):
    del worker["TORCHELASTIC_RUN_ID"]
    monkeypatch.setattr(launcher, "list_parent_commands", lambda: [(["python", "train.py"], Path())])
    assert restart.build_reexec_arguments(["/home/me/train.py"]) is None
    assert "python -m hf_decentral.run" in capsys.readouterr().err
    monkeypatch.setattr(launcher, "list_parent_commands", lambda: [(["python", *RUN, "train.py"], Path())])
    assert restart.build_reexec_arguments(["/home/me/train.py"]) is not None


@pytest.mark.parametrize(
    ("source", "redirected"),
    [
        ("from hf_decentral import (\n    DecentralizedTrainer as Trainer,\n)", False),
        ("import hf_decentral\nhf_decentral.decentralize(optimizer)", False),
        ("import hf_decentral\nhf_decentral.QuantizedAllReduce('int4')", False),
        ("from hf_decentral import AccumAdam  # not DecentralizedPlugin", True),
        ("import hf_decentral\nprint('no DecentralizedPlugin')", True),
        ("def decentralize(): ...", True),
    ],
)
def test_a_script_that_sets_itself_up_is_not_patched(worker, source, redirected):
    Path("train.py").write_text(source)
    assert (restart.build_reexec_arguments(["train.py"]) is not None) == redirected
    worker["DECENTRAL_OPTIM"] = "accumadam"  # only the patches apply it
    assert restart.build_reexec_arguments(["train.py"]) is not None


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("mpirun_config:\r\n  decentral_topology: aer\r\n", True),
        ('{"mpirun_config": {"decentral_averaging": "int4"}}', True),
        ("# a comment\rmpirun_config:\r  decentral_topology: aer\r", True),
        ("mpirun_config:\n  decentral_optim: accumadam", True),
        ("optim: accumadam", True),
        ("mpirun_config:\n  decentral_method: off", True),
        ("megatron_lm_config:\n  use_distributed_optim: true", False),
        ("look_ahead: 0.5", True),
        ("mpirun_config:\n  decentral_same_batch: true", True),
        ("algorithm: diloco", True),
        ("mpirun_config:\n  decentralized-topolgy : aer", True),  # for the reader, which reports it
        ("mpirun_config:\n  # decentral_topology: aer\n  decentral_comm_timeout: 5", False),
        ("fp8_config:\n  amax_compute_algorithm: max", False),
    ],
)
def test_files_that_name_a_way_to_synchronize(worker, text, named, encoding):
    Path("launch.yaml").write_text(text, encoding=encoding)
    worker.update(DECENTRAL_AVERAGING="", DECENTRAL_CONFIG="launch.yaml")
    assert (restart.build_reexec_arguments(["train.py"]) is not None) == named


@pytest.mark.parametrize("method", ["auto", "gossip"])
def test_a_method_restarts_a_script_that_sets_itself_up_only_for_its_optimizer(worker, method):
    Path("stock.py").touch()
    Path("ours.py").write_text("from hf_decentral import DecentralizedPlugin")
    Path("launch.yaml").write_text(f"mpirun_config:\n  decentral_method: '{method}'")
    for source in ({"DECENTRAL_METHOD": method}, {"DECENTRAL_CONFIG": "launch.yaml"}):
        worker.clear()
        worker.update(WORKER | {"DECENTRAL_AVERAGING": ""} | source)
        assert restart.build_reexec_arguments(["stock.py"]) == [*RUN, "stock.py"]
        assert (restart.build_reexec_arguments(["ours.py"]) is not None) == (method == "gossip")


def test_it_knows_the_switches_of_accelerate(tmp_path):
    switches = {flag for a in launch_command_parser()._actions if a.nargs == 0 for flag in a.option_strings}
    for switch in (*switches, "--use_xpu"):  # the last is of accelerate 1.11
        assert (
            launcher._find_config_file([switch, "--config_file", "a.yaml", "b.py"], tmp_path)
            == tmp_path / "a.yaml"
        )


def test_the_launch_file_of_trl(tmp_path):
    flags = launcher.extract_launcher_flags(
        ["python", "/venv/bin/trl", "sft", "--accelerate_config", "a.yaml"]
    )
    assert launcher._find_config_file(flags, tmp_path) == tmp_path / "a.yaml"


MODULES = "import json, sys; print(json.dumps([name for name in sys.modules if 'decentral' in name]))"


@pytest.mark.processes
@pytest.mark.parametrize(
    "variables",
    [
        {},
        {"LOCAL_RANK": "0"},
        {"DECENTRAL_TOPOLOGY": "aer"},
        {"LOCAL_RANK": "0", "ACCELERATE_MIXED_PRECISION": "no"},
    ],
)
def test_nothing_of_ours_is_imported_elsewhere(tmp_path, variables):
    (tmp_path / "script.py").write_text(MODULES)
    words = [sys.executable, "script.py"]
    ended = subprocess.run(words, cwd=tmp_path, env=environment(**variables), capture_output=True, check=True)
    assert json.loads(ended.stdout) == ["hf_decentral_startup"] and not ended.stderr


@pytest.mark.processes
def test_a_misplaced_setting_in_the_launch_file_is_an_error(tmp_path):
    text = (CONFIGS / "decentralized_aer.yaml").read_text().replace("decentral_topology", "topology")
    (tmp_path / "launch.yaml").write_text(text)
    words = [*accelerate(tmp_path / "launch.yaml", 2), ROOT / "scripts" / "examples" / "train.py"]
    ended = subprocess.run(words, cwd=tmp_path, env=environment(), capture_output=True, text=True)
    assert ended.returncode and "'decentral_topology'" in ended.stderr
    assert not (tmp_path / "runs").exists()


SETS_VARIABLES = """
import argparse, gc, os, sys
import settings_of_mine

gc.disable()  # this and the quick exit save a third of the time
parser = argparse.ArgumentParser()
parser.add_argument("--topology")
parser.parse_args()
assert "torch" not in sys.modules
from safetensors.torch import load_file  # this imports torch, and is half imported meanwhile
import accelerate

os.environ.update(HF_ENDPOINT="http://127.0.0.1:9", HF_HUB_OFFLINE="1")
import transformers
from huggingface_hub import constants

Arguments = transformers.TrainingArguments
os.environ["HF_DATASETS_CACHE"] = "my_datasets"
import datasets
from transformers import TrainerCallback, Seq2SeqTrainer

print(constants.HF_HOME, constants.ENDPOINT, constants.HF_HUB_OFFLINE, datasets.config.HF_DATASETS_CACHE)
print(Arguments.__name__, Seq2SeqTrainer.__name__, transformers.Trainer.__name__, Arguments("out").topology)
print(os.environ.get("DECENTRAL_TOPOLOGY"), flush=True)
os._exit(0)
"""


@pytest.mark.exhaustive
@pytest.mark.processes
@pytest.mark.parametrize("same_batch", [pytest.param("", marks=pytest.mark.exhaustive), "true"])
def test_variables_that_a_script_sets_between_its_imports_count(tmp_path, same_batch):
    (tmp_path / "settings_of_mine.py").write_text("import os; os.environ['HF_HOME'] = 'my_cache'")
    (tmp_path / "train.py").write_text(SETS_VARIABLES)
    words = [sys.executable, "train.py", "--topology", "of_the_script"]
    variables = environment(TORCHELASTIC_RUN_ID="none", DECENTRAL_AVERAGING="int4", LOCAL_RANK="-1")
    variables |= {"DECENTRAL_SAME_BATCH": same_batch, "HF_HUB_OFFLINE": "0"}
    ended = subprocess.run(words, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert ended.stdout.splitlines() == [
        "my_cache http://127.0.0.1:9 True my_datasets",
        "DecentralizedTrainingArguments DecentralizedSeq2SeqTrainer DecentralizedTrainer None",
        "None",
    ], ended.stderr


@pytest.mark.processes
def test_the_hook_needs_no_other_package_and_stops_the_worker_if_it_fails(tmp_path):
    venv.create(tmp_path / "venv", symlinks=True)
    [site] = tmp_path.glob("venv/lib/*/site-packages")
    shutil.copytree(ROOT / "startup", site, dirs_exist_ok=True)
    (site / "a.pth").write_text(str(ROOT))
    (tmp_path / "train.py").write_text("import os, sys; print(*sys.orig_argv[1:], flush=True); os._exit(0)")
    (tmp_path / "accelerate").write_text("venv/bin/python train.py; exit $?")
    (tmp_path / "our file.yaml").write_text("decentral_topology: aer")
    (tmp_path / "stock.yaml").write_text("num_processes: 2")

    def launch(file, **variables):
        # Any variable of the launcher must do, since Accelerate may rename one.
        worker = environment(LOCAL_RANK="0", ACCELERATE_PRECISION="no", PYTHONPATH="", **variables)
        words = ["sh", "accelerate", "launch", "--config_file", file]
        ended = subprocess.run(words, cwd=tmp_path, env=worker, capture_output=True, text=True)
        return ended.returncode, ended.stdout.strip(), ended.stderr

    # As with --system-site-packages, the dependencies come onto the path after the hook.
    (site / "sitecustomize.py").write_text(f"import sys; sys.path += {sys.path}")
    assert launch("our file.yaml") == (0, "-m hf_decentral.run train.py", "")
    (site / "b.pth").write_text("import sys; sys.executable = 'gone'")
    status, output, error = launch("our file.yaml")
    assert (status, output) == (1, "") and "FileNotFoundError" in error
    assert launch("stock.yaml") == launch("our file.yaml", HF_DECENTRAL_AUTORUN="0") == (0, "train.py", "")
    (site / "a.pth").unlink()
    assert launch("stock.yaml", DECENTRAL_TOPOLOGY="aer")[:2] == (1, "")
    status, _, error = launch("stock.yaml")
    assert status == 0 and "Install it again" in error


@pytest.mark.processes
def test_other_programs_run_and_say_what_they_have_ignored(tmp_path):
    venv.create(tmp_path / "venv", symlinks=True)
    [site] = tmp_path.glob("venv/lib/*/site-packages")
    shutil.copytree(ROOT / "startup", site, dirs_exist_ok=True)
    (site / "a.pth").write_text(str(ROOT))
    files = {"app/__main__.py": "print('ran')", "own/__main__.py": "import ast", "own/ast.py": "print('ran')"}
    files |= {"alone/train.py": "import accelerate.state", "alone/accelerate/__init__.py": "print('ran')"}
    files["alone/accelerate/state.py"] = "class PartialState: _shared_state = {'device': 'cpu'}"
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    zipapp.create_archive(tmp_path / "app")
    py_compile.compile(tmp_path / "app/__main__.py", tmp_path / "app.pyc")

    def run(*words, **variables):
        command = [tmp_path / "venv/bin/python", *words]
        ended = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
        assert (ended.returncode, ended.stdout) == (0, "ran\n"), ended.stderr
        return ended.stderr

    for program in ("app", "app.pyz", "app.pyc"):
        assert "did not read the settings in DECENTRAL_METHOD" in run(
            program, LOCAL_RANK="0", DECENTRAL_METHOD="auto"
        )
    for program in ("own", "own/__main__.py"):
        assert not run(program, LOCAL_RANK="0", DECENTRAL_METHOD="auto")
    assert "did not read the settings in DECENTRAL_METHOD" in run("alone/train.py", DECENTRAL_METHOD="auto")
    assert not run("app", DECENTRAL_METHOD="auto")

    # A package without its hook.
    (site / "a.pth").unlink()
    (site / "hf_decentral").mkdir()
    (site / "hf_decentral/__init__.py").touch()
    shutil.copy(ROOT / "hf_decentral/startup.py", site / "hf_decentral")
    assert "hook failed" in run("-c", "print('ran')", ACCELERATE_USE_CPU="1")
    assert not run("app", ACCELERATE_USE_CPU="1", LOCAL_RANK="0", HF_DECENTRAL_AUTORUN="0")

"""The core runs without the features, and a run loads only what it uses."""

import json
import os
import shutil
import subprocess
import sys

import pytest
from safetensors.torch import load_file
from torch.testing import assert_close

from hf_decentral import features
from tests.scripts.launches import environment
from tests.sources import PACKAGE, ROOT
from tests.warm import PYTHON

OUTSIDE_THE_CORE = ("launch", "research", "job/planner", "tools", "cli")
# One process serves all runs, since each new one would import torch. Each resumes its own first half.
SCRIPT = """
import json, os, runpy, sys

import hf_decentral

train = runpy.run_path(sys.argv[1])["main"]
loaded = {}
for name, flags in json.loads(sys.argv[2]).items():
    flags += ["--max_steps=6", "--save_steps=3", "--use_cpu", "--per_device_eval_batch_size=128"]
    for folder, more in ((name, []), (f"{name}-resumed", [f"--resume_from_checkpoint={name}/checkpoint-3"])):
        sys.argv[1:] = [*flags, *more, f"--output_dir={folder}"]
        train()
    loaded[name] = [module for module in sys.modules if module.startswith("hf_decentral.")]
if os.environ["RANK"] == "0":
    with open("loaded.json", "w") as file:
        json.dump({"package": hf_decentral.__file__, **loaded}, file)
"""
RUNS = {
    "gossip": ["--optim=accumadam", "--topology=aer"],
    "int4": ["--topology=allreduce", "--averaging=int4", "--hosts=1,1"],
}


def test_every_name_of_the_table_exists():
    assert all(getattr(features, name) is not None for name in features._TABLE)


@pytest.mark.processes
def test_without_any_feature_gossip_and_a_named_format_train_save_and_resume(tmp_path):
    core = shutil.copytree(PACKAGE, tmp_path / "core" / PACKAGE.name)
    folders = [path for path in (core / "features").iterdir() if path.is_dir()]
    for folder in (*folders, *(core / name for name in OUTSIDE_THE_CORE)):
        shutil.rmtree(folder)
    (core / "optimizers/algorithms.py").unlink()
    (tmp_path / "runs.py").write_text(SCRIPT)

    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    command = ["-m", "hf_decentral.run", "runs.py", ROOT / "scripts/examples/train.py", json.dumps(RUNS)]
    variables = environment(PYTHONPATH=os.fspath(core.parent))
    ended = subprocess.run([*launcher, *command], cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr

    loaded = json.loads((tmp_path / "loaded.json").read_text())
    assert loaded["package"] == str(core / "__init__.py")
    for name, method in {"gossip": ["aer", "plain"], "int4": ["allreduce", "int4"]}.items():
        manifest = json.loads((tmp_path / name / "checkpoint-3/decentral.json").read_text())
        assert [manifest["topology"], manifest["averaging"]] == method
        whole, resumed = (
            load_file(tmp_path / own / "model.safetensors") for own in (name, f"{name}-resumed")
        )
        assert_close(resumed, whole, rtol=0, atol=0)

    # Gossip came first, and has loaded neither the other engine nor the stream.
    for module in ("sync.handlers.all_reduce", "sync.allreduce.mean", "sync.allreduce.reducer.synchronizer"):
        assert f"hf_decentral.{module}" in set(loaded["int4"]) - set(loaded["gossip"])
    assert "hf_decentral.sync.gossip.stream.exchange" not in loaded["int4"]


@pytest.mark.processes
def test_importing_the_trainer_loads_no_feature_and_no_engine():
    program = """
import json, sys
# The fork has imported the libraries, which take seconds, and the package, which must be imported again.
for name in [name for name in sys.modules if name.partition(".")[0] == "hf_decentral"]:
    del sys.modules[name]
from hf_decentral import DecentralizedTrainer
print(json.dumps([name for name in sys.modules if name.partition(".")[0] == "hf_decentral"]))
"""
    loaded = json.loads(subprocess.run([PYTHON, "-c", program], capture_output=True, check=True).stdout)
    rooms = {module.removeprefix("hf_decentral.") for module in loaded}
    assert {"trainer", "sync.gossip", "errors"} <= rooms
    assert not [
        room for room in rooms if room.startswith(("features.", "job.planner", "tools", "launch", "cli"))
    ]
    optional = (
        "sync.allreduce.reduction",
        "sync.gossip.step",
        "sync.gossip.consensus",
        "optimizers.accum_adam",
    )
    assert not [module for module in loaded if module.endswith(optional)]

"""Accelerate loops that were written for DDP, under ``hf_decentral.run``."""

import argparse
import os
import subprocess

import pytest
import torch
from safetensors.torch import load_file

from hf_decentral.errors import SettingsError
from hf_decentral.script_patches.flags import DecentralFlagExtractor
from tests.scripts.launches import accelerate, environment, torchrun, write_cpu_config
from tests.warm import PYTHON

pytestmark = pytest.mark.processes

LOOP = """
import torch
from accelerate import Accelerator

accelerator = Accelerator()
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = accelerator.prepare(torch.utils.data.DataLoader(torch.randn(16, 4), batch_size=2))
{attach}
model, optimizer = accelerator.prepare(model, optimizer)
seen = dict(model=type(model).__name__)

def record(name):
    seen[name] = accelerator.unwrap_model(model).weight.detach().clone()

def train(name, steps=None):
    model.train()
    for step, x in enumerate(loader, 1):
        accelerator.backward((model(x) - 1).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        record(name)
        if step == steps:
            break

{body}
torch.save(seen, "seen%d.pt" % accelerator.process_index)
"""


def launched(folder, launcher, source, *options):
    (folder / "loop.py").write_text(source)
    words = [*launcher, "-m", "hf_decentral.run", *options, "loop.py"]
    result = subprocess.run(words, cwd=folder, capture_output=True, text=True, timeout=200, env=environment())
    assert result.returncode == 0, result.stderr
    return [torch.load(path) for path in sorted(folder.glob("seen*.pt"))], result.stderr


def mean(seen, name):
    assert not torch.equal(seen[0][name], seen[1][name])
    return torch.stack([worker[name] for worker in seen]).mean(0)


def test_it_gossips_and_evaluates_and_saves_the_mean(tmp_path):
    body = """
train("early", 2)
model.eval()
with torch.no_grad():
    model(torch.ones(4))
record("evaluated")
train("later", 2)
accelerator.save_model(model, "by_all")
accelerator.save_state("state")
train("last")
accelerator.load_state("state")
train("resumed")
if accelerator.is_main_process:
    accelerator.save_model(model, "by_main")
    torch.save(model.state_dict(), "weights.pt")
for fold in range(2):
    accelerator.free_memory()
    model = torch.nn.Linear(4, 1)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    train("fold")
accelerator.wait_for_everyone()
record("after fold")
"""
    seen, log = launched(tmp_path, accelerate("decentralized_aer.yaml"), LOOP.format(attach="", body=body))
    assert log.count("  waiting ") == 3  # one report for each model, without end_training()
    assert (
        "4 workers on 1 machine gossip on aer." in log and "one worker's" not in log and "not used" not in log
    )
    for worker in seen:
        assert worker["model"] == "DistributedDataParallel" and torch.equal(worker["resumed"], worker["last"])
        torch.testing.assert_close(worker["evaluated"], mean(seen, "early"))
        torch.testing.assert_close(worker["after fold"], mean(seen, "fold"))
    for folder, name in (("by_all", "later"), ("by_main", "last")):
        saved = load_file(tmp_path / folder / "model.safetensors")
        torch.testing.assert_close(saved["weight"], mean(seen, name))


def test_the_report_names_a_read_in_every_step(tmp_path):
    body = """
for _ in range(30):
    train("trained", 1)
    model.state_dict()
"""
    _, log = launched(tmp_path, accelerate("decentralized_aer.yaml", 2), LOOP.format(attach="", body=body))
    assert "to get the workers' mean, at " in log and "use_local_weights()" in log


def test_a_short_run_with_the_published_horizon_gets_no_step_ratio(tmp_path):
    script = LOOP.format(attach="", body='train("trained")').replace("SGD", "Adam")
    flags = "--optim", "accumadam", "--horizon", "windows", "--hosts", "1,1"
    launcher = accelerate("decentralized_aer.yaml", 2)
    _, log = launched(tmp_path, launcher, script, *flags)
    assert "not estimated; with horizon=windows" in log and "times the steps" not in log


def test_the_main_process_saves_alone_and_does_not_hang(tmp_path):
    body = """
train("saved", 2)
model.eval()
accelerator.gather(torch.zeros(1))
if accelerator.is_main_process:
    accelerator.save_state("state")
    accelerator.save_model(model, "model")
    torch.save(model.state_dict(), "weights.pt")
accelerator.gather(torch.zeros(1))
train("later")
accelerator.load_state("state")
record("loaded")
train("last", 1)
"""
    shorten = "import hf_decentral.script_patches.loop as plugins; plugins.GRACE_SECONDS = 0.1"
    source = LOOP.format(attach=shorten, body=body)
    seen, log = launched(tmp_path, torchrun(2), source, "--topology=ring", "--averaging=int8", "--optim=dsgd")
    torch.testing.assert_close(seen[1]["loaded"], mean(seen, "saved"))
    torch.testing.assert_close(torch.load(tmp_path / "weights.pt")["module.weight"], mean(seen, "saved"))
    for warning in ("joined save_state", "--optim dsgd has"):
        assert log.count(warning) == 1, log


@pytest.mark.parametrize("launcher", [torchrun(2), accelerate("allreduce.yaml", 2)], ids=["unnamed", "named"])
def test_the_baseline_stays_ddp(tmp_path, launcher):
    seen, log = launched(tmp_path, launcher, LOOP.format(attach="", body="train('last')"))
    assert seen[0]["model"] == "DistributedDataParallel" and torch.equal(seen[0]["last"], seen[1]["last"])
    assert "2 workers on 1 machine average gradients by plain All-Reduce." in log and "not used" not in log
    assert log.count("this run is plain DDP") == 1


def test_a_script_keeps_its_own_plugin(tmp_path):
    attach = "from hf_decentral import DecentralizedPlugin; DecentralizedPlugin('ring').attach(accelerator)"
    source = LOOP.format(attach=attach, body="train('last'); record('end')")
    seen, log = launched(tmp_path, accelerate(write_cpu_config(tmp_path)), source)
    assert log.count("workers on 1 machine") == log.count("  waiting ") == 1 and "gossip on ring" in log
    torch.testing.assert_close(seen[0]["end"], mean(seen, "last"))


@pytest.mark.parametrize(
    "source", ["raise SystemExit", "import os, torch; torch.optim.SGD([torch.ones(1)]).step(); os._exit(0)"]
)
def test_an_unused_topology_is_reported_at_the_end_or_the_first_step(tmp_path, source):
    assert (
        "topology=ring (environment) was not used"
        in launched(tmp_path, [PYTHON], source, "--topology=ring")[1]
    )


def test_flags_that_the_script_declares_stay_its_own(monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    parser = argparse.ArgumentParser()
    parser.add_argument("--accum")
    flags = DecentralFlagExtractor({}, ["--accum", "8", "--topology", "ring"])
    flags.ignore_flags_declared_by(parser)
    assert flags.export_flags_to_environment() == {"topology": "ring"}
    assert DecentralFlagExtractor({}, ["--order", "3"]).export_flags_to_environment() == {}
    assert os.environ == {"DECENTRAL_TOPOLOGY": "ring"}
    with pytest.raises(SettingsError, match="Did you mean '--topology'"):
        DecentralFlagExtractor({"topolgy": "ring"}, [])

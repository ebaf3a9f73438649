"""Loops that stock Accelerate trains rightly, with the plugin attached and nothing else changed."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import pytest
import torch
from accelerate.local_sgd import LocalSGD
from accelerate.utils import DDPCommunicationHookType, DistributedDataParallelKwargs
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader
from transformers import GPT2Config, GPT2LMHeadModel

from hf_decentral import use_local_weights
from hf_decentral.errors import SettingsError
from hf_decentral.optimizers import table
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.sync.gossip import gossip
from tests.plugin.loops import WIDTH, Run, accelerator, data, mean, same
from tests.processes import run
from tests.scripts.launches import environment
from tests.warm import PYTHON

pytestmark = pytest.mark.processes
States = list[dict[str, torch.Tensor]]


def state(model: nn.Module) -> dict[str, torch.Tensor]:
    with use_local_weights():
        return {name: t.clone() for name, t in getattr(model, "module", model).state_dict().items()}


def _optimizer_not_prepared(rank: int, name: str) -> dict[str, Any]:
    accelerate = accelerator()
    plugin = DecentralizedPlugin(topology="complete", order="atc").attach(accelerate)
    torch.manual_seed(rank)
    model = accelerate.prepare(nn.Sequential(nn.Linear(WIDTH, 8), nn.Tanh(), nn.Linear(8, 1)))
    optimizer = table.build(name, model, lr=0.1)
    with plugin.averaged(model):  # nobody has trained it yet: it is the same everywhere
        pass
    for _ in range(4):
        accelerate.backward(model(torch.randn(4, WIDTH)).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    return {"state": state(model), "steps": gossip(optimizer).step, "handles": len(plugin.handles)}


@pytest.mark.parametrize("name", ["sgd", "muon"])  # the second one steps two optimizers of its own
def test_a_model_whose_optimizer_was_not_prepared_is_averaged(name: str) -> None:
    results = run(2, _optimizer_not_prepared, name)
    assert same(results[0]["state"], results[1]["state"])
    assert [(r["steps"], r["handles"]) for r in results] == [(4, 1)] * 2


def _second_optimizer(rank: int) -> dict[str, torch.Tensor]:
    r = Run("complete", order="atc")
    r.train(3)
    optimizer = torch.optim.SGD(r.model.parameters(), lr=0.01)  # a second phase, not prepared
    for x, y in r.loader:
        r.accelerator.backward(nn.functional.mse_loss(r.model(x), y))
        optimizer.step()
        optimizer.zero_grad()
    assert r.plugin.handles == [gossip(optimizer)]
    return {name: t for name, t in state(r.model).items() if "running" not in name}


def test_an_optimizer_that_follows_a_prepared_one_is_averaged() -> None:
    first, second = run(2, _second_optimizer)
    assert same(first, second)


def _never_trained(rank: int) -> States:
    accelerate = accelerator()
    DecentralizedPlugin(topology="ring").attach(accelerate)
    torch.manual_seed(rank)
    frozen = nn.Sequential(nn.Linear(WIDTH, 4), nn.BatchNorm1d(4)).requires_grad_(False)
    frozen[1].running_mean += rank
    copy, judge = nn.Linear(WIDTH, 4), nn.Linear(WIDTH, 4)
    frozen, copy = accelerate.prepare(frozen, copy)
    judge = accelerate.prepare_model(judge, evaluation_mode=True)  # as stock: nobody talks
    return [state(model) for model in (frozen, copy, judge)]


def test_a_model_that_nobody_trains_is_that_of_worker_0() -> None:
    first, second = run(2, _never_trained)
    assert [same(a, b) for a, b in zip(first, second, strict=True)] == [True, True, False]


def _language_model(rank: int, ending: str, folder: str) -> dict[str, torch.Tensor]:
    accelerate = accelerator()
    plugin = DecentralizedPlugin(topology="ring").attach(accelerate)
    torch.manual_seed(rank)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=8, n_embd=8, n_layer=1, n_head=2))
    model, optimizer = accelerate.prepare(model, torch.optim.AdamW(model.parameters(), lr=0.01))
    for _ in range(5):
        tokens = torch.randint(32, (2, 8))
        accelerate.backward(model(input_ids=tokens, labels=tokens).loss)
        optimizer.step()
        optimizer.zero_grad()
    mine = state(model)
    if ending == "average_parameters":
        plugin.average_parameters()
    elif ending == "end_training":
        accelerate.end_training()
    else:  # as the scripts of transformers
        accelerate.wait_for_everyone()
    unwrapped = accelerate.unwrap_model(model)
    unwrapped.save_pretrained(
        folder, is_main_process=accelerate.is_main_process, save_function=accelerate.save
    )
    return mine


@pytest.mark.parametrize("ending", ["wait_for_everyone", "end_training", "average_parameters"])
def test_the_model_that_a_loop_saves_in_the_end_is_the_mean(tmp_path: Path, ending: str) -> None:
    replicas = run(3, _language_model, ending, str(tmp_path))
    saved, expected = load_file(tmp_path / "model.safetensors"), mean(replicas)
    assert saved.keys() >= {"transformer.wte.weight", "transformer.h.0.mlp.c_fc.weight"}
    for name, value in saved.items():
        torch.testing.assert_close(value, expected[name], rtol=0, atol=1e-6)
        assert not torch.allclose(value, replicas[0][name], rtol=0, atol=1e-6)


def _waits_in_between(rank: int) -> dict[str, Any]:
    r = Run("ring")
    r.train(3)
    mine = r.state()
    with r.plugin.averaged(r.model):
        r.accelerator.wait_for_everyone()  # all are equal in here: nothing is to be done
    saved = same(mine, r.state())
    r.accelerator.wait_for_everyone()
    united = r.state()
    r.accelerator.wait_for_everyone()
    again = same(united, r.state())
    r.train(3)
    return {"kept": saved, "united": united, "again": again, "distance": r.plugin.distance()}


def test_workers_that_wait_in_the_middle_of_a_run_go_on_from_the_mean() -> None:
    results = run(3, _waits_in_between)
    for r in results:
        assert r["kept"] and r["again"] and same(r["united"], results[0]["united"]) and r["distance"] > 0


def _fails(rank: int) -> str:
    r = Run("ring", comm_timeout=20)
    r.train(2)
    if rank == 0:
        try:
            raise ValueError("the disk is full")
        finally:
            r.accelerator.end_training()
    return "done"


def test_a_worker_that_tidies_up_after_an_error_waits_for_nobody() -> None:
    with pytest.raises(RuntimeError, match="the disk is full") as error:
        run(2, _fails)
    assert "PeerLost" not in str(error.value)


def _local_sgd(rank: int) -> dict[str, torch.Tensor]:
    r = Run("ring")
    with r.model.no_sync():
        r.accelerator.backward(r.model(torch.randn(4, WIDTH)).mean())
    with pytest.raises(SettingsError, match="period of 3"), LocalSGD(r.accelerator, r.model, 3):
        pass
    with LocalSGD(r.accelerator, r.model, 3, enabled=False) as local:
        for x, y in DataLoader(data(rank), batch_size=8):
            r.step(x, y)
            local.step()
    r.plugin.average_parameters()
    return {name: t for name, t in r.state().items() if "weight" in name}


def test_no_sync_works_and_local_sgd_is_refused() -> None:
    first, second = run(2, _local_sgd)
    assert same(first, second)


def test_a_hook_for_gradients_that_are_not_sent_is_told(caplog: pytest.LogCaptureFixture) -> None:
    hook = DistributedDataParallelKwargs(comm_hook=DDPCommunicationHookType.FP16)
    accelerate = accelerator(kwargs_handlers=[hook])
    DecentralizedPlugin(topology="ring").attach(accelerate)
    accelerate.prepare(nn.Linear(2, 2), nn.Linear(2, 2))
    assert caplog.text.count("comm_hook=fp16") == 1 and "averaging='bf16'" in caplog.text


_SCRIPT = """
{logging}
import torch
from accelerate import Accelerator
from hf_decentral import DecentralizedPlugin, use_local_weights
plugin = DecentralizedPlugin(topology={topology!r}).attach(Accelerator(cpu=True))
plugin.accelerator.prepare(torch.nn.Linear(1, 1))
"""


@pytest.mark.parametrize(
    ("topology", "module", "level"),
    [
        ("ring", (), None),
        (None, (), "WARNING"),
        ("ring", (), "INFO"),
        (None, ("-m", "hf_decentral.run"), None),
        ("ring", ("-m", "hf_decentral.run"), "WARNING"),
    ],
)
def test_one_line_tells_how_the_workers_average(
    tmp_path: Path, topology: str | None, module: tuple[str, ...], level: str | None
) -> None:
    """Whatever logging the script has set up."""
    logging = f"import logging\nlogging.basicConfig(level={level!r})" if level else ""
    (tmp_path / "script.py").write_text(_SCRIPT.format(logging=logging, topology=topology))
    words = [PYTHON, *module, str(tmp_path / "script.py")]
    ended = subprocess.run(words, capture_output=True, text=True, timeout=100, env=environment())
    assert ended.returncode == 0, ended.stderr
    assert ended.stderr.count("hf-decentral: 1 worker trains alone") == 1
    assert ("=\nhf-decentral: 1 worker" in ended.stderr) == (level == "INFO" or bool(level and module))
    assert ended.stderr.count("ACCELERATE_USE_CPU=true") == (topology is not None)

"""Patterns of public Accelerate scripts, under the patches of ``hf_decentral.run``."""

import copy
import logging
import subprocess
from logging.handlers import BufferingHandler

import pytest
import torch
from accelerate.local_sgd import LocalSGD
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader

from hf_decentral.errors import SettingsError
from hf_decentral.script_patches import loop as gossip_loop
from hf_decentral.script_patches import plain_loop
from hf_decentral.script_patches.flags import DecentralFlagExtractor
from hf_decentral.script_patches.patches import ScriptPatches
from tests.plugin.loops import accelerator
from tests.processes import run
from tests.scripts.launches import environment
from tests.warm import PYTHON

pytestmark = pytest.mark.processes
GOSSIP = {"topology": "ring"}
PLAIN = {"topology": "allreduce", "hosts": "1,1"}
INT1 = PLAIN | {"averaging": "int1"}


def vector(tensors):
    return nn.utils.parameters_to_vector(tensors).detach().clone()


class Loop:
    """What a script makes before its loop."""

    def __init__(self):
        self.accelerator = accelerator()
        torch.manual_seed(0)
        self.net = nn.Linear(4, 2)
        self.net.register_buffer("constant", torch.ones(1))  # so DDP communicates in forward
        optimizer = torch.optim.SGD(self.net.parameters(), lr=0.02)
        self.model, self.optimizer = self.accelerator.prepare(self.net, optimizer)

    def loader(self, batches=4):
        return self.accelerator.prepare(DataLoader(torch.randn(4 * batches, 4), batch_size=2))

    def step(self, x):
        self.accelerator.backward((self.model(x) - 1).square().mean())
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.replica = self.weights()

    def weights(self):
        return vector(self.net.parameters())

    def read(self):
        return vector(copy.deepcopy(self.model).module.parameters())


def _patched(rank, options, scenarios, folder):
    # A save that waits for the grace period makes the launch time out.
    gossip_loop.GRACE_SECONDS = plain_loop.GRACE_SECONDS = 1000
    patches, log, results = (
        ScriptPatches(DecentralFlagExtractor(options | {"comm_timeout": "4000"}, [])),
        BufferingHandler(99),
        {},
    )
    log.setLevel(logging.WARNING)
    logging.getLogger("hf_decentral").addHandler(log)
    for scenario in scenarios:
        value = scenario(folder / scenario.__name__)
        patches.report_and_warn_at_script_end()
        results[scenario] = value, " ".join(record.getMessage() for record in log.buffer)
        log.flush()
    return results


def launch(options, folder, *scenarios):
    """Return the value of each worker and the warnings of the first, by scenario."""
    first, second = run(2, _patched, options, scenarios, folder)
    return {key: (first[key][0], second[key][0], first[key][1]) for key in scenarios}


def two_accelerators(folder):
    loops = Loop(), Loop()
    for x in loops[0].loader():
        for loop in loops:
            loop.step(x)
    return [(loop.replica, loop.read()) for loop in loops]


# ---- moving averages of the weights ----


def _follow(loop, update, read):
    for _ in range(2):
        for x in loop.loader():
            loop.step(x)
            update()
            own = vector(read())
        loop.accelerator.wait_for_everyone()
    return [(own, vector(read()))]


def _update(shadow, parameters):
    for average, parameter in zip(shadow, parameters, strict=True):
        average.data.lerp_(parameter.data, 0.1)


def ema_in_a_list(folder):  # as in diffusers
    loop = Loop()
    shadow = [p.clone().detach() for p in loop.model.parameters()]
    return _follow(loop, lambda: _update(shadow, loop.model.parameters()), lambda: shadow)


def ema_in_new_dictionaries(folder):
    loop = Loop()
    shadow = copy.deepcopy(loop.model.state_dict())

    def update():
        nonlocal shadow
        shadow = shadow | {name: shadow[name].lerp(p.data, 0.1) for name, p in loop.model.named_parameters()}

    return _follow(loop, update, lambda: shadow.values())


def ema_in_a_module(folder):
    loop = Loop()
    ema = AveragedModel(loop.model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    return _follow(loop, lambda: ema.update_parameters(loop.model), ema.parameters)


def ema_of_the_main_process(folder):
    loop = Loop()
    ema = copy.deepcopy(loop.model)
    parameters = loop.model.parameters if loop.accelerator.is_main_process else ema.parameters
    return _follow(loop, lambda: _update(ema.parameters(), parameters()), ema.parameters)


# ---- saves ----


def save_on_the_main_process(folder):
    loop = Loop()
    own = loop.accelerator
    for step, x in enumerate(loop.loader()):
        loop.step(x)
        if step == 1 and own.is_main_process:
            own.save_state(folder / "before a step")
        if step == 2 and own.is_main_process:
            own.save_state(folder / "before a gather")
        own.gather(x) if step == 2 else None
    if own.is_main_process:
        own.save_state(folder / "before a barrier")
    own.wait_for_everyone()
    saved = loop.weights()
    own.save_state(folder / "by all")
    loop.step(x)
    own.load_state(folder / "before a barrier")
    joined = [path.parent.name for path in folder.glob("*/*.json")]
    return torch.equal(loop.weights(), saved), len(list(folder.iterdir())), joined


def accumulation(folder):
    loop = Loop()
    for x in loop.loader():
        with loop.accelerator.no_sync(loop.model):
            loop.accelerator.backward(loop.model(x).sum())
        loop.step(x)
    return loop.accelerator._hf_decentral_plugin.report.compute_metrics()


def local_sgd(folder):
    loop = Loop()
    with (
        pytest.raises(SettingsError, match="period of 2") as error,
        LocalSGD(loop.accelerator, loop.model, 2),
    ):
        pass
    return str(error.value)


def local_steps(folder):
    loop = Loop()
    with loop.model.no_sync():
        for x in loop.loader():
            loop.step(x)
    return loop.accelerator._hf_decentral_plugin.report.compute_metrics()


AVERAGED = (
    two_accelerators,
    ema_in_a_list,
    ema_in_new_dictionaries,
    ema_in_a_module,
)


@pytest.fixture(scope="module")
def gossip(tmp_path_factory):
    return launch(GOSSIP, tmp_path_factory.mktemp("gossip"), *AVERAGED, ema_of_the_main_process)


@pytest.fixture(scope="module")
def quantized(tmp_path_factory):
    return launch(
        INT1, tmp_path_factory.mktemp("int1"), accumulation, local_sgd, local_steps, save_on_the_main_process
    )


@pytest.mark.parametrize("scenario", AVERAGED)
def test_the_script_gets_the_mean(gossip, scenario):
    first, second, warnings = gossip[scenario]
    for (own, result), (other, other_result) in zip(first, second, strict=True):
        assert not torch.equal(own, other) and torch.equal(result, other_result)
        torch.testing.assert_close(result, (own + other) / 2)
    assert not warnings


def test_an_ema_that_only_one_worker_updates_stays(gossip):
    [(own, result)], _, _ = gossip[ema_of_the_main_process]
    assert torch.equal(own, result)


def test_steps_without_averaged_gradients_get_a_warning_and_no_report(quantized):
    figures, _, warnings = quantized[accumulation]
    assert figures and not warnings
    figures, _, warnings = quantized[local_steps]
    assert not figures and "'int1'" in warnings and "no_sync()" in warnings


def test_local_sgd_is_refused_on_every_worker(quantized):
    first, second, _ = quantized[local_sgd]
    assert first == second and "algorithm='local_sgd' and period=2" in first


def test_the_main_process_saves_equal_replicas_at_once_and_quietly(quantized):
    first, second, warnings = quantized[save_on_the_main_process]
    assert first == second == (True, 4, ["by all"]) and "save_state" not in warnings


@pytest.mark.parametrize("options", [GOSSIP, PLAIN], ids=["gossip", "plain"])
def test_the_main_process_does_not_wait_for_workers_that_went_on(tmp_path, options):
    first, second, warnings = launch(options, tmp_path, save_on_the_main_process)[save_on_the_main_process]
    assert first[:2] == second[:2] == (True, 4) and "save_state" in warnings


NOTEBOOK = """
import socket, sys
import torch
from accelerate import Accelerator, notebook_launcher
sys.modules.pop("bitsandbytes", None)  # peft imports it; see docs/guides/troubleshooting.md

def train():
    accelerator = Accelerator(cpu=True)
    model = torch.nn.Linear(4, 1)
    loader = torch.utils.data.DataLoader(torch.randn(16, 4), batch_size=2, num_workers=1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    for _, x in zip(range(2), loader):
        accelerator.backward(model(x).square().mean())
        optimizer.step()
    torch.save(model.weight, f"weight{accelerator.process_index}.pt")
    if accelerator.is_main_process:
        torch.save(model.state_dict(), "model.pt")

with socket.create_server(("127.0.0.1", 0)) as free:
    port = free.getsockname()[1]
notebook_launcher(train, num_processes=2, use_port=str(port))
"""


def test_forked_workers_report_and_answer_and_their_parent_does_not(tmp_path):
    (tmp_path / "train.py").write_text(NOTEBOOK)
    words = [PYTHON, "-m", "hf_decentral.run", "--topology=ring", "train.py"]
    ended = subprocess.run(
        words, cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=200
    )
    assert ended.returncode == 0, ended.stderr
    assert ended.stderr.count("  waiting ") == 1, ended.stderr
    assert "was not used" not in ended.stderr
    first, second = (torch.load(tmp_path / f"weight{rank}.pt") for rank in range(2))
    assert not torch.equal(first, second)
    torch.testing.assert_close(torch.load(tmp_path / "model.pt")["module.weight"], (first + second) / 2)

"""What scripts keep beside the model under gossip: moments for torch's checkpoints, and a callback's EMA."""

import copy

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from transformers import TrainerCallback

from hf_decentral.script_patches.loop import UnmodifiedScriptPlugin
from tests.plugin.loops import accelerator
from tests.processes import run
from tests.streamed import record_warnings
from tests.trainer import runs

pytestmark = pytest.mark.processes


def save_moments(rank, folder, **settings):
    """Return the loaded moments, those that the optimizer keeps, and the warnings."""
    own = accelerator()
    plugin = UnmodifiedScriptPlugin(hosts="1,1", **settings).attach(own)
    net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    model, optimizer = own.prepare(net, torch.optim.AdamW(net.parameters(), betas=(0.0, 0.9)))
    with record_warnings() as warnings:
        get_optimizer_state_dict(model, optimizer)
        for _ in range(2):
            own.backward(0 * model(torch.ones(4)).sum() + (rank + 1) * sum(p.sum() for p in net.parameters()))
            optimizer.step()
            plugin.search_for_weight_copies()
            optimizer.zero_grad()
        dcp.save(get_optimizer_state_dict(model, optimizer), checkpoint_id=folder)
        if rank == 0:  # This must not wait for the other worker.
            get_optimizer_state_dict(model, optimizer)
        own.wait_for_everyone()
    kept = {float(entries["exp_avg"].mean()) for entries in optimizer.state.values()}
    state = copy.deepcopy(get_optimizer_state_dict(model, optimizer))
    dcp.load(state, checkpoint_id=folder)
    own.free_memory()
    return {float(entries["exp_avg"].mean()) for entries in state["state"].values()}, kept, warnings


class MovingAverage(TrainerCallback):
    """Keeps an EMA, and a flat twin of it that is not found."""

    def __init__(self):
        self.ema = None
        self.seen = []

    def on_step_end(self, args, state, control, model, **_):
        if self.ema is None:
            self.ema = [p.detach().clone() for p in model.parameters()]
            self.twin = runs.weights(model)
        for average, p in zip(self.ema, model.parameters(), strict=True):
            average.lerp_(p.detach(), 0.5)
        self.twin.lerp_(runs.weights(model), 0.5)

    def on_save(self, *args, **kwargs):
        self.seen.append((torch.cat([average.flatten() for average in self.ema]), self.twin.clone()))

    on_train_end = on_save


def run_all(rank, folder):
    callback = MovingAverage()
    options = {"max_steps": 5, "save_strategy": "steps", "save_steps": 3, "optim": "accumadam"}
    results = {
        "gossip": save_moments(rank, folder / "gossip", topology="complete"),
        "auto": save_moments(rank, folder / "auto", method="auto"),
    }
    runs.shallow_trainer(folder / "ema", callbacks=[callback], **options).train()
    return results | {"ema": callback.seen}


@pytest.fixture(scope="module")
def workers(tmp_path_factory):
    return run(2, run_all, tmp_path_factory.mktemp("saves"))


@pytest.mark.parametrize("method", ["gossip", "auto"])
def test_a_distributed_checkpoint_has_the_mean_moments(workers, method):
    for rank, results in enumerate(workers):
        loaded, kept, warnings = results[method]
        assert loaded == {1.5}
        assert kept == {rank + 1 if method == "gossip" else 1.5}
        assert not warnings


def test_a_callbacks_moving_average_is_the_workers_mean(workers):
    assert len(workers[0]["ema"]) == 3
    for (first, first_twin), (second, second_twin) in zip(workers[0]["ema"], workers[1]["ema"], strict=True):
        assert torch.equal(first, second) and not torch.equal(first_twin, second_twin)
        torch.testing.assert_close(first, (first_twin + second_twin) / 2)

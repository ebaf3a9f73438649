"""In a short run, AccumAdam's default window follows the number of workers that gossip."""

import pytest
import torch
from transformers import TrainerCallback

from hf_decentral import AccumAdamW, DecentralizedTrainingArguments
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.optimizers import choose_short_window
from hf_decentral.plugin.optimizer import convert_to_accumadam
from hf_decentral.trainer.arguments import get_optimizer_cls_and_kwargs
from tests.processes import run
from tests.trainer import runs


@pytest.mark.parametrize(
    ("workers", "steps", "window"),
    [
        (1, 300, 4),
        (4, 300, 4),
        (6, 300, 6),
        (16, 300, 16),
        (512, 300, 16),
        (16, 0, 16),
        (16, 40, 5),
        (16, 9, 4),
    ],
)
def test_the_window_has_a_step_for_each_worker_within_limits(workers, steps, window):
    assert choose_short_window(workers, steps) == window


def choose_on_eight_workers(folder, **changed):
    args = DecentralizedTrainingArguments(**runs.settings(folder, **{"max_steps": 300} | changed))
    args._gossiping_workers = 8
    args._fine_tuning_batch = 64
    _, values = get_optimizer_cls_and_kwargs(args)
    return values["horizon"], values["accum"], values.get("accum_warmup", 0)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, ("short", 8, 16)),
        ({"optim": "accumadamw"}, ("short", 8, 0)),
        ({"max_steps": 10_000}, ("short", 8, 16)),
        ({"accum": 4}, ("short", 4, 0)),
        ({"horizon": "short"}, ("short", 4, 16)),
        ({"optim_args": "horizon=short"}, ("short", 4, 16)),
        ({"optim_args": "accum_warmup=4"}, ("short", 4, 4)),
        ({"optim_args": "step_scale=1.4"}, ("short", 4, 16)),
    ],
    ids=str,
)
def test_explicit_settings_keep_their_window(settings, expected, tmp_path):
    assert choose_on_eight_workers(tmp_path, **{"optim": "accumadam"} | settings) == expected


def test_an_unmodified_loop_follows_the_workers_too():
    optimizer = torch.optim.AdamW(torch.nn.Linear(2, 2).parameters())
    settings = resolve_settings({}, {})
    convert_to_accumadam(optimizer, settings, choose_window=lambda: settings.choose_accum_and_horizon(8))
    assert optimizer.param_groups[0]["accum"] == 8


TRAININGS = {
    "gpus": ({}, 6),
    "one machine": ({"topology": "auto"}, 6),
    "nodes": ({"topology": "auto", "hosts": "3,3"}, 4),
    "five nodes": ({"gossip_between": "nodes", "hosts": "2,1,1,1,1"}, 5),
    "all-reduce": ({"topology": "allreduce"}, 4),
    "switch": ({"topology": "then(complete, 50, allreduce)"}, 4),
}


class StopAfterStep(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_training_stop = True


def train_one_step(folder, resume=None, **settings):
    trainer = runs.shallow_trainer(
        folder, optim="accumadam", max_steps=100, callbacks=[StopAfterStep()], **settings
    )
    trainer.train(resume)
    return trainer.optimizer.param_groups[0]["accum"]


def train_on_six_processes(rank, folder):
    windows = {name: train_one_step(folder / name, **settings) for name, (settings, _) in TRAININGS.items()}
    for only_model in (False, True):
        saving = {"save_strategy": "steps", "save_steps": 1, "save_only_model": only_model}
        for name, horizon in (("usual", "short"), ("followed", None)):
            output = folder / f"{name} {only_model}"
            train_one_step(output, horizon=horizon, **saving)
            windows[name, only_model] = train_one_step(output, resume=True, **saving)
    own = runs.shallow_trainer(
        folder / "usual True", topology="complete", max_steps=100, callbacks=[StopAfterStep()]
    )
    own.optimizer = AccumAdamW(own.model.parameters(), accum=6, horizon="short")
    own.train(resume_from_checkpoint=True)
    return windows | {"the script's own": own.optimizer.param_groups[0]["accum"]}


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_trainer_counts_the_workers_that_gossip_and_a_resumed_run_keeps_its_window(tmp_path):
    expected = {name: window for name, (_, window) in TRAININGS.items()} | {"the script's own": 6}
    for only_model in (False, True):
        expected |= {("usual", only_model): 4, ("followed", only_model): 6}
    assert run(6, train_on_six_processes, tmp_path) == [expected] * 6

"""Scripts that know nothing of this package, under the patches of ``hf_decentral.run``."""

import os
from functools import partial

import torch
from accelerate import Accelerator, DeepSpeedPlugin
from accelerate.utils import DummyOptim, DummyScheduler
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader
from transformers.integrations.deepspeed import HfDeepSpeedConfig

from hf_decentral import DecentralizedTrainer
from hf_decentral.features.sharded.deepspeed.nodes import choose_groups
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.script_patches.flags import DecentralFlagExtractor
from hf_decentral.script_patches.patches import ScriptPatches
from tests.features.sharded.deepspeed import runs


def load_before_arguments():
    runs.start_again(3)
    choose_groups({}, resolve_settings({"topology": "allreduce"}))  # forgets those of earlier cases
    os.environ["ACCELERATE_USE_DEEPSPEED"] = "true"
    zero = runs.make_config(3)["zero_optimization"]
    _holder = HfDeepSpeedConfig({"train_batch_size": 4, "zero_optimization": zero})
    model = runs.load_model()
    assert all(p.ds_process_group.size() == 2 for p in model.parameters())
    return model


def run_loop(has_dummy):
    runs.start_again(2)
    adam, scheduled = {"betas": (0.8, 0.9), "eps": 1e-3}, {"lr": 0.01, "weight_decay": 0.1}
    section = {"optimizer": {"type": "Adam", "params": adam | dict.fromkeys(scheduled, "auto")}}
    config = runs.make_config(2, config=section if has_dummy else None)
    accelerator = Accelerator(deepspeed_plugin=DeepSpeedPlugin(config))
    model, loader = runs.load_model(), DataLoader(runs.make_samples(12))
    if has_dummy:
        optimizer = DummyOptim(model.parameters(), **scheduled)
        schedule = DummyScheduler(optimizer, lr_scheduler_callable=partial(ExponentialLR, gamma=0.5))
        model, _, loader, schedule = accelerator.prepare(model, optimizer, loader, schedule)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), **adam, **scheduled)
        schedule = ExponentialLR(optimizer, gamma=0.5)
        model, _, loader = accelerator.prepare(model, optimizer, loader)
    assert type(model.basic_optimizer).__name__ == "AccumAdamW"
    for batch in loader:
        accelerator.backward(model(**batch).loss)
        schedule.step()
    return runs.read_weights(model)


def run_scripts(folder):
    ScriptPatches(DecentralFlagExtractor({"optim": "accumadam", "topology": "complete"}, []))
    model = load_before_arguments()
    DecentralizedTrainer(model, runs.make_arguments(folder, 3), train_dataset=runs.make_samples()).train()
    return {"early": runs.read_weights(model), "dummy": run_loop(True), "own": run_loop(False)}

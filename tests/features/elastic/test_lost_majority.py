"""A host that loses the majority saves, and the run ends as if undisturbed, resumed or not."""

import os
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import pytest
import torch.distributed as dist
from transformers import EarlyStoppingCallback

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.errors import PeerLost
from hf_decentral.job.checkpoint.folder import read_manifest
from tests.features.elastic import hosts
from tests.features.elastic.launched import Crash
from tests.features.elastic.loops import weights
from tests.features.elastic.trainers import COMMON, DATA, Scored
from tests.launch.rig import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.python313]
# Three steps an epoch. No evaluation improves enough on the first, so the third ends the training.
SETTINGS = COMMON | {"max_steps": 12, "slots": 2, "save_strategy": "no", "metric_for_best_model": "loss"}
BY_STEP, BY_EPOCH = {"eval_strategy": "steps", "eval_steps": 2}, {"eval_strategy": "epoch"}


def train(folder, settings, crash=None, resume=None):
    """Return the weights and evaluations. ``crash`` is a step, and whether it is past its evaluation."""

    def fail(model, _):
        if (trainer.state.global_step, model.training) == crash:
            raise Crash

    args = DecentralizedTrainingArguments(folder, **SETTINGS | settings)
    data = {"train_dataset": DATA[: 6 * args.world_size], "eval_dataset": DATA[:2]}
    trainer = DecentralizedTrainer(Scored(0), args, callbacks=[EarlyStoppingCallback(2, 1e9)], **data)
    trainer.model.register_forward_pre_hook(fail)
    trainer.train(resume)
    scores = {
        k: (e["step"], e["eval_loss"]) for k, e in enumerate(trainer.state.log_history) if "eval_loss" in e
    }
    return weights(trainer.model).tolist(), scores


def _resumed(rank, store, folder, settings, crash):
    expected = train(f"{folder}/whole", settings)
    hosts.start_lighthouse(rank, store, heartbeat_timeout=2)
    saved = Path(folder, f"slot-1/checkpoint-{crash[0]}")

    give_up = patch.object(EarlyStoppingCallback, "on_save", side_effect=Crash)  # long before join_timeout
    with give_up, pytest.raises(Crash):
        train(folder, settings, None if rank else crash)
    assert not rank or "optimizer.pt" in read_manifest(saved)["files"]
    hosts.start_lighthouse(rank, store)
    found = train(folder, settings, resume="auto")
    assert len(found[1]) == 3 and found[1].keys() == expected[1].keys()
    assert found == expected or "topology" in settings  # gossip has lost one host's own weights
    store.set(f"{rank} ended", "")
    store.wait(["1 ended"])


@pytest.mark.ci_cells("settings0-crash0")
@pytest.mark.parametrize(
    ("settings", "crash"),
    [(BY_STEP, (5, True)), (BY_EPOCH, (6, False)), (BY_STEP | {"topology": "ring"}, (4, False))],
)
def test_the_run_resumes_from_the_last_step_with_its_due_evaluation(tmp_path, settings, crash):
    hosts.run(2, _resumed, str(tmp_path), settings, crash)


def evaluate_other_weights(trainer, evaluate=DecentralizedTrainer.evaluate, **kwargs):
    """Evaluate as with a moving average, and do not wait for a lost host."""
    for p in trainer.model.parameters():
        p.data *= 0.5
    if trainer.args.process_index == 0:
        trainer.plugin.handler._membership.patience = 0
    return evaluate(trainer, **kwargs)


def _returning(rank, store, folder):
    slot, local = divmod(rank, 2)
    os.environ.update(RANK=str(local), LOCAL_RANK=str(local), DECENTRAL_SLOT=str(slot))
    os.environ.update(WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", MASTER_ADDR="127.0.0.1")
    dist.init_process_group("gloo", store=dist.PrefixStore(f"host {slot}", store), rank=local, world_size=2)
    settings, saved = (
        BY_STEP | {"save_strategy": "steps", "save_steps": 4},
        Path(folder, "slot-1/checkpoint-4"),
    )
    expected = train(f"{folder}/whole", settings)
    hosts.start_lighthouse(rank, store, heartbeat_timeout=2)
    if slot == 0:
        with suppress(Crash):
            train(folder, settings, (4, False))
        assert wait_until(lambda: read_manifest(saved))["postponed"] == ["should_evaluate", "should_save"]
    assert train(folder, settings) == expected
    assert "postponed" not in read_manifest(saved), "the due save has followed the evaluation"

    hosts.start_lighthouse(rank, store, heartbeat_timeout=2)
    with (
        patch.object(DecentralizedTrainer, "evaluate", evaluate_other_weights),
        pytest.raises(PeerLost if slot else Crash),
    ):
        train(f"{folder}/swapped", BY_STEP, (2, False) if slot == 0 else None)
    assert not list(Path(folder).glob("swapped/*/checkpoint-*"))
    store.set(f"{rank} ended", "")
    store.wait(["2 ended"])


@pytest.mark.exhaustive
def test_a_host_of_two_processes_saves_only_trained_weights_and_trains_on_when_the_other_returns(tmp_path):
    hosts.run(4, _returning, str(tmp_path))

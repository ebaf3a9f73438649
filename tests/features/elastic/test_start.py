"""What two launched machines send, compare and print when they start or resume."""

import io
import logging
import shutil
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader

from hf_decentral import DecentralizedPlugin
from hf_decentral.errors import CheckpointError, MismatchError
from tests.features.balance.trainers import make_trainer, train
from tests.features.elastic import hosts
from tests.features.elastic.launched import as_launched, lora_model, meet
from tests.features.elastic.loops import ROWS, Model, take_step
from tests.plugin import loops
from tests.trainer import runs

pytestmark = [pytest.mark.processes, pytest.mark.python313]
SETTINGS = {"max_steps": 3, "optim": "adamw_torch", "save_strategy": "steps", "save_steps": 2}
SENT = "sync_transfer_bytes"


@contextmanager
def capture_output():
    handler = logging.StreamHandler(text := io.StringIO())
    logging.getLogger("hf_decentral").addHandler(handler)
    with redirect_stdout(text), redirect_stderr(text):
        yield text
    logging.getLogger("hf_decentral").removeHandler(handler)


def launch(rank, store, folder, resume=None, change=lambda trainer: None, allowed=()):
    """Return the weights, the metrics and the output; the second machine runs ``change`` first."""
    as_launched(rank, store, attached=bool(rank), allowed=list(allowed))
    trainer = make_trainer(f"{folder}/{rank}", lora_model, runs.Rows, SETTINGS, balance="3,1")
    if rank:
        change(trainer)
    with capture_output() as text:
        weights, _, metrics = train(trainer, resume)
    return weights, metrics, text.getvalue()


def _starts(rank, store, folder):
    def change(trainer):
        trainer.model.transformer.wpe.weight.data += 1
        trainer.train_dataset.ids[5] = 0

    start = partial(launch, rank, store, folder)
    results = start(), start(change=change, allowed=["data"])
    with pytest.raises(MismatchError, match="another order on machine beta"):
        start(change=change)
    meet(rank, store, "ended")
    return results


def test_a_start_sends_and_names_only_what_differs(tmp_path):
    (same, other), relayed = hosts.run(2, _starts, str(tmp_path))
    assert [text for *_, text in relayed] == [""] * 2 and torch.equal(other[0], relayed[1][0])
    assert not same[1].get(SENT) and same[1]["sync_share_0"] == 0.75
    assert not [word for word in ("slot", "lighthouse", "joined with", "differ") if word in same[2]]
    assert other[1][SENT] == lora_model().transformer.wpe.weight.nbytes and "wpe.weight" in other[2]
    before, _, after = other[2].partition("'loss'")
    assert "another order" not in before and "another order on machine beta" in after
    assert "sync_share_0" not in other[1]


def _resumes(rank, store, folder):
    start, own = partial(launch, rank, store, folder), Path(folder, f"{rank}/slot-{rank}")
    results = [start(), start(str(own / "checkpoint-2"))]
    for resume in (str(own / "checkpoint-2"), "auto"):
        shutil.rmtree(own if rank else own / "checkpoint-3")
        results.append(start(resume))
    with pytest.raises(CheckpointError, match="checkpoint-77"):
        start(str(own / "checkpoint-77"))
    meet(rank, store, "ended")
    return results


@pytest.mark.exhaustive
def test_a_resume_sends_adapter_and_moments_only_to_a_machine_without_the_checkpoint(tmp_path):
    (whole, both, *lacking), other = hosts.run(2, _resumes, str(tmp_path))
    adapter = sum(p.nbytes for p in lora_model().parameters() if p.requires_grad)
    assert not both[1].get(SENT)
    assert [metrics[SENT] for _, metrics, _ in lacking] == [3 * adapter + 8] * 2  # and two step counters
    for weights, *_ in (both, *lacking, *other):
        torch.testing.assert_close(weights, whole[0], rtol=0, atol=1e-6)


def _loops(rank, store):
    outcomes = []
    for is_dealt in (False, True):
        as_launched(rank, store)
        plugin, model = DecentralizedPlugin("allreduce").attach(accelerator := loops.accelerator()), Model(0)
        model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters()))
        loader = plugin.shard(DataLoader(ROWS + rank)) if is_dealt else DataLoader(plugin.shard(ROWS))
        try:
            with capture_output() as text:
                for _, batches in plugin.batches(accelerator.prepare(loader), 1):
                    take_step(plugin, model, optimizer, batches)
        except MismatchError as error:
            outcomes.append("refused" if "machine beta" in str(error) else str(error))
        else:
            outcomes.append("warned" if "machine beta" in text.getvalue() else "trained")
    meet(rank, store, "ended")
    return outcomes


@pytest.mark.exhaustive
def test_a_loop_is_refused_for_other_data_but_not_for_its_own_share():
    assert hosts.run(2, _loops) == [["trained", "refused"]] * 2

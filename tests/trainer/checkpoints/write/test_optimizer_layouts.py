"""An optimizer's ``state_dict()`` may have any layout, as those of wrappers around Muon and AdamW do."""

import errno
import os

import pytest
import torch

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint.folder import run_on_all_ranks
from tests.processes import run
from tests.trainer import runs


class Nested(torch.optim.SGD):
    def state_dict(self):
        return {"inner": super().state_dict()}

    def load_state_dict(self, saved):
        super().load_state_dict(saved["inner"])


def train(folder, resume=None, **settings):
    model = runs.shallow_model()
    args = runs.settings(folder, max_steps=4, save_strategy="steps", save_steps=2, **settings)
    optimizer = Nested(model.parameters(), 0.1, momentum=0.9)
    trainer = DecentralizedTrainer(
        model, DecentralizedTrainingArguments(**args), train_dataset=runs.Rows(), optimizers=(optimizer, None)
    )
    trainer.train(resume)
    return runs.weights(model)


def save_and_resume(rank, folder):
    os.chdir(folder)
    os.makedirs("auto", exist_ok=True)  # which "auto" does not mean
    cases = {
        "nodes": {"method": "gossip", "hosts": "2,2"},
        "stream": {"topology": "complete", "averaging": "stream(2, 1)", "hosts": "2,2"},
        "workers": {"topology": "aer"},
        "int4": {"topology": "allreduce", "averaging": "int4", "hosts": "2,2"},
    }
    for name, settings in cases.items():
        whole = train(name, **settings)
        assert torch.equal(train(name, f"{name}/checkpoint-2", **settings), whole), name
    assert torch.equal(train(name, "auto", **settings), whole)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_nested_state_is_saved_and_resumed_exactly(tmp_path):
    run(4, save_and_resume, str(tmp_path))


@pytest.mark.parametrize(
    ("error", "advice"),
    [(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)), "Make room"), (KeyError("state"), "Fix it")],
)
def test_only_a_full_disk_is_called_one(error, advice):
    def fail():
        raise error

    with pytest.raises(CheckpointError, match=advice):
        run_on_all_ranks(lambda value: [value], fail, ("it failed", "expected no failure", "fix it"))

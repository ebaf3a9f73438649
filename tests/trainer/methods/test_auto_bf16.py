"""``auto`` takes bf16 on a link that is too slow for plain gossip, and such a run resumes."""

import pytest
import torch

from hf_decentral.features.auto.first_steps import TRIAL_STEPS
from tests.features.auto.links import STEP_SECONDS, long_steps
from tests.processes import run
from tests.streamed import launched
from tests.trainer.runs import shallow_trainer, weights

RUN = {"optim": "accumadam", "max_steps": TRIAL_STEPS + 5, "topology": None}


@long_steps()
def train_and_resume(rank, folder, gpus):
    link = 10 * weights(shallow_trainer(folder).model).numel() / STEP_SECONDS
    saved, how = f"{folder}/checkpoint-{TRIAL_STEPS + 3}", RUN | {"hosts": f"{gpus},{gpus}"}
    with launched(link, [gpus, gpus]):
        whole = shallow_trainer(folder, save_strategy="steps", save_steps=TRIAL_STEPS + 3, **how)
        whole.train()
        again = shallow_trainer(f"{folder}/again", **how)
        again.train(saved)
    assert (whole.plugin.topology, whole.plugin.averaging) == ("aer", "bf16")
    assert torch.equal(weights(whole.model), weights(again.model))
    continue_on_one_machine(rank, folder, 2 * gpus)


def continue_on_one_machine(rank, folder, gpus):
    with launched(0.0, [gpus]):
        trainer = shallow_trainer(f"{folder}/on{gpus}", **RUN)
        assert trainer.train(f"{folder}/checkpoint-{TRIAL_STEPS + 3}").global_step == RUN["max_steps"]


@pytest.mark.exhaustive
@pytest.mark.processes
@pytest.mark.parametrize("gpus", [1, 2])
def test_a_run_that_chose_bf16_resumes_exactly_and_on_one_machine(tmp_path, gpus):
    run(2 * gpus, train_and_resume, str(tmp_path), gpus)
    run(1, continue_on_one_machine, str(tmp_path), 1)

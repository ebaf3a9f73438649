"""Whatever a subclass or a callback does with the model when it is judged or saved, it sees the consensus."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor
from transformers import TrainerCallback

from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.processes import run
from tests.trainer.runs import Replicas, Rows, model, settings, shallow_trainer, weights
from tests.versions import IS_OLD

pytestmark = pytest.mark.processes


class Judge(DecentralizedTrainer):
    """Does more than the stock Trainer at each place, as sentence-transformers and others do."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.seen: dict[str, Tensor] = {}
        super().__init__(*args, **kwargs)

    def note(self, place: str) -> None:
        if self.is_in_train:
            self.seen[place] = weights(self.model)

    def evaluation_loop(self, *args: Any, **kwargs: Any) -> Any:
        result = super().evaluation_loop(*args, **kwargs)
        self.note("after super().evaluation_loop()")
        return result

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        result = super().evaluate(*args, **kwargs)
        self.note("after super().evaluate()")
        return result

    def _save(self, output_dir: str | None = None, state_dict: Any = None) -> None:
        self.note("_save() without super()")
        if self.args.should_save:
            os.makedirs(str(output_dir), exist_ok=True)
            torch.save(weights(self.model), Path(str(output_dir)) / "own.pt")

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        super()._save_checkpoint(model, trial)
        self.note("after super()._save_checkpoint()")
        if self.args.should_save:
            (Path(self.args.output_dir) / f"checkpoint-{self.state.global_step}" / "more.txt").touch()


class Samples(TrainerCallback):
    """Looks at the model that was just evaluated."""

    def on_evaluate(self, args: Any, state: Any, control: Any, model: Any = None, **kwargs: Any) -> None:
        self.seen = weights(model)


def _judged(rank: int, folder: str) -> tuple[Tensor, dict[str, Tensor]]:
    """This worker's own parameters after step 3, and those that were seen at each place."""
    replicas, samples = Replicas(), Samples()
    often = {"eval_strategy": "steps", "eval_steps": 3, "save_strategy": "steps", "save_steps": 3}
    args = DecentralizedTrainingArguments(
        **settings(folder, topology="ring", optim="dadamw", max_steps=3, **often)
    )
    result = Judge(model(), args, train_dataset=Rows(), eval_dataset=Rows(9), callbacks=[replicas, samples])
    result.train()
    return replicas.seen[-1], {**result.seen, "on_evaluate": samples.seen}


def test_all_that_judges_or_saves_sees_the_consensus(tmp_path: Path) -> None:
    results = run(3, _judged, str(tmp_path))
    mean = torch.stack([own for own, _ in results]).mean(0)
    for rank, (own, places) in enumerate(results):
        assert len(places) == 5 - (IS_OLD and rank > 0)  # which calls _save() only where it writes
        for place, seen in places.items():
            assert (own - mean).abs().max() > 1e-4
            torch.testing.assert_close(seen, mean, atol=1e-6, rtol=0, msg=f"{place} saw a replica")
    assert torch.equal(torch.load(tmp_path / "checkpoint-3" / "own.pt"), results[0][1]["on_evaluate"])
    assert "more.txt" in (tmp_path / "checkpoint-3" / "decentral.json").read_text()


class SavedWeights(TrainerCallback):
    """Looks at the model that was just saved."""

    def on_save(self, args: Any, state: Any, control: Any, model: Any = None, **kwargs: Any) -> None:
        self.seen = weights(model)


def _count_means(result: DecentralizedTrainer) -> float:
    """Return how many exact means two workers have sent."""
    return sum(result.plugin.handles[0].transport.averaged_to) / weights(result.model).nbytes


def _share_means(rank: int, folder: str) -> None:
    often = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2}

    def train(name: str, resume: str | None = None, **changed: Any) -> DecentralizedTrainer:
        usual = {"topology": "ring", "lr_scheduler_type": "constant", "log_consensus": False}
        result = shallow_trainer(f"{folder}/{name}", **usual, **changed)
        result.train(resume)
        return result

    for averaging in ("plain", "int4"):
        saved = SavedWeights()
        busy = train(averaging, averaging=averaging, max_steps=4, callbacks=[saved], **often)
        assert _count_means(busy) == 2
        assert torch.equal(weights(busy.model), saved.seen)
        quiet = train("quiet", averaging=averaging, max_steps=4)
        assert torch.equal(weights(quiet.model), saved.seen)
    longer = train("longer", f"{folder}/int4/checkpoint-4", averaging="int4")
    whole = train("whole", averaging="int4")
    assert torch.equal(weights(longer.model), weights(whole.model))

    # As a loop would call them, after writes that only one worker makes and no version counter shows.
    plugin, net, before = whole.plugin, whole.model, _count_means(whole)
    bias = net.transformer.ln_f.bias
    for count in (1, 2):
        bias.data.fill_(4.0 * count * rank)
        for _ in range(2):
            with plugin.averaged(net), plugin.averaged(net):
                assert bias.eq(2.0 * count).all()
        assert _count_means(whole) - before == count
    plugin.average_parameters()
    with plugin.averaged(net):
        assert bias.eq(4.0).all() and _count_means(whole) - before == 2


@pytest.mark.exhaustive
def test_a_steps_evaluation_checkpoint_and_end_share_one_mean(tmp_path: Path) -> None:
    run(2, _share_means, str(tmp_path))


class WritesAtEnd(TrainerCallback):
    """Puts other weights into each worker's model, as a moving average's callback does."""

    def on_train_end(self, args: Any, state: Any, control: Any, model: Any = None, **kwargs: Any) -> None:
        with torch.no_grad():
            model.transformer.ln_f.bias.fill_(2.0 * args.process_index)


def _write_after_training(rank: int, folder: str) -> None:
    def save_bias(trainer: DecentralizedTrainer) -> Tensor:
        trainer.save_model(f"{folder}/{rank}")
        return trainer.model.transformer.ln_f.bias.detach()

    for method in ({"topology": "ring"}, {"averaging": "stream(3, 2)", "hosts": "1,1"}):
        trainer = shallow_trainer(folder, max_steps=2, callbacks=[WritesAtEnd()], **method)
        trainer.train()
        assert save_bias(trainer).eq(1).all()

        bias = trainer.model.transformer.ln_f.bias
        bias.data.fill_(4.0 * rank)
        loss = trainer.evaluate()["eval_loss"]
        assert bias.eq(2).all()
        if rank == 0:
            save_bias(trainer)
            assert load_file(f"{folder}/0/model.safetensors")["transformer.ln_f.bias"].eq(2).all()
        assert trainer.evaluate()["eval_loss"] == loss

    trainer = shallow_trainer(folder, max_steps=1, topology="ring")
    trainer.train()
    if rank == 0:  # a write and a save of one worker alone
        trainer.model.transformer.ln_f.bias.data.fill_(3.0)
        assert save_bias(trainer).eq(3).all()
    trainer.plugin.gather(None)


@pytest.mark.exhaustive
def test_weights_that_are_written_after_training_become_one_model(tmp_path: Path) -> None:
    run(2, _write_after_training, str(tmp_path))

"""The translation Trainer's lean step logs what the stock step does, and hides no loss."""

import math
from unittest.mock import Mock

import pytest
import torch
from transformers import DataCollatorForSeq2Seq, Trainer

from hf_decentral.features.evaluation.limits import explain_side_effects
from hf_decentral.tools.experiments import parse_flags_and_recipe
from hf_decentral.tools.text import build_transformer, load_or_train_joint_bpe, load_pairs, tokenize_pairs
from hf_decentral.trainer import bucket_views
from tests.scripts.launches import script

SCRIPT = script("finetune_translation")
TranslationTrainer = SCRIPT.TranslationTrainer


class StockStep(TranslationTrainer):
    compute_loss = Trainer.compute_loss
    floating_point_ops = Trainer.floating_point_ops
    _get_grad_norm = Trainer._get_grad_norm


@pytest.fixture(scope="module")
def build(tmp_path_factory):
    """A function that returns a Trainer of the given class, with the script's flags."""
    folder = tmp_path_factory.mktemp("lean_step")
    pairs = load_pairs("en", "de", limit=20)["train"]
    tokenizer = load_or_train_joint_bpe(pairs, 300, str(folder))
    data = tokenize_pairs(pairs, tokenizer, max_source_length=8, max_target_length=8)
    data = data.map(lambda row, k: {"labels": row["labels"][k % 3 :]}, with_indices=True)  # some get padding

    def build(kind, *flags):
        common = f"--output_dir={folder} --max_steps=4 --max_tokens=32 --warmup_steps=1 --logging_steps=2"
        quiet = "--report_to=none --save_strategy=no --disable_tqdm=true --use_cpu=true"
        args = parse_flags_and_recipe(SCRIPT.Settings, [*common.split(), *quiet.split(), *flags])
        torch.manual_seed(0)
        model = build_transformer("tiny", tokenizer, max_positions=8)
        trainer = kind(model, args, DataCollatorForSeq2Seq(tokenizer, model=model), train_dataset=data)
        trainer.model_accepts_loss_kwargs = False
        return trainer

    return build


def list_logged(trainer, name):
    return [line[name] for line in trainer.state.log_history if "loss" in line]


@pytest.mark.parametrize(("clip", "norms"), [(0, 3), (1, 4)])
def test_the_log_is_that_of_the_stock_step(build, clip, norms):
    results = []
    for kind in (StockStep, TranslationTrainer):
        trainer = build(kind, f"--max_grad_norm={clip}", "--logging_first_step=true")
        trainer.accelerator.clip_grad_norm_ = counter = Mock(wraps=trainer.accelerator.clip_grad_norm_)
        trainer.train()
        results.append([*list_logged(trainer, "loss"), *list_logged(trainer, "grad_norm")])
        results[-1].append(trainer.state.total_flos)
    assert len(results[1]) == 7 and results[1] == pytest.approx(results[0], rel=1e-4)
    assert counter.call_count == norms


def test_a_loss_that_is_not_finite_shows_in_its_line_only(build):
    class Overflowing(TranslationTrainer):
        def training_step(self, *args, **kwargs):
            return super().training_step(*args, **kwargs) * (1 if self.state.global_step else math.nan)

    trainer = build(Overflowing)
    trainer.train()
    assert list(map(math.isnan, list_logged(trainer, "loss"))) == [True, False]


def test_the_script_s_subclass_keeps_bucket_views_and_the_fast_evaluation(build):
    trainer = build(TranslationTrainer)
    trainer.train()
    assert bucket_views._has_only_known_code(trainer)
    assert explain_side_effects(trainer, is_declared_stateless=False) == ""


def test_a_second_training_starts_a_new_schedule(build):
    trainer = build(TranslationTrainer)
    trainer.train()
    trainer.train()
    assert trainer.lr_scheduler.last_epoch == 4

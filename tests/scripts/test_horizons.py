"""The training scripts and their recipes keep the published horizon, unless they are given another."""

import pytest
import yaml

from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.trainer import DecentralizedTrainer
from tests.scripts.launches import ROOT, script


@pytest.mark.parametrize(("variable", "horizon"), [("", "windows"), ("steps", "steps")])
def test_the_translation_script_counts_windows_by_default(tmp_path, monkeypatch, variable, horizon):
    monkeypatch.setenv("DECENTRAL_HORIZON", variable)
    settings = script("finetune_translation").Settings(str(tmp_path), optim="accumadam", report_to="none")
    assert DecentralizedTrainer.get_optimizer_cls_and_kwargs(settings)[1]["horizon"] == horizon


@pytest.mark.parametrize("name", ["gpt2_small_paper", "transformer_base_paper", "transformer_big_paper"])
def test_the_paper_recipes_count_windows(name):
    recipe = yaml.safe_load((ROOT / "scripts" / "recipes" / f"{name}.yaml").read_text(encoding="utf-8"))
    assert (
        resolve_settings({"horizon": recipe.get("horizon")}, {}).choose_accum_and_horizon("steps")["horizon"]
        == "windows"
    )

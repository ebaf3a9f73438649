"""Weights that transformers saves under the Hub's names are loaded, although the stock Trainer skips them."""

import pytest
import torch
from transformers import AutoModelForCausalLM, GPTNeoXConfig, MixtralConfig

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.processes import run
from tests.trainer import runs

SIZES = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1}
CONFIGS = {
    "pythia": GPTNeoXConfig(num_attention_heads=2, **SIZES),
    "mixtral": MixtralConfig(num_attention_heads=2, num_key_value_heads=2, num_local_experts=2, **SIZES),
}
METHODS = {"auto": {"method": "auto"}, "gossip": {"optim": "accumadam"}}


def train(folder, checkpoint=None, **options):
    model = AutoModelForCausalLM.from_pretrained(f"{folder}/initial")
    settings = runs.settings(f"{folder}/out", max_steps=4, save_strategy="steps", save_steps=2, **options)
    args = DecentralizedTrainingArguments(**settings)
    DecentralizedTrainer(model, args, train_dataset=runs.Rows(), eval_dataset=runs.Rows(4)).train(checkpoint)
    return runs.weights(model)


def resume_and_load_best(rank, folder, options):
    whole = train(folder, **options)
    resumed = train(folder, f"{folder}/out/checkpoint-2", **options)
    # The highest loss counts as the best, so the earlier checkpoint is loaded.
    best = {"eval_strategy": "steps", "eval_steps": 2, "greater_is_better": True}
    return whole, resumed, train(folder, load_best_model_at_end=True, **best, **options)


@pytest.mark.ci_cells("mixtral-auto")
@pytest.mark.processes
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("name", CONFIGS)
def test_a_resume_and_the_best_model_get_every_weight(tmp_path, name, method):
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(CONFIGS[name]).save_pretrained(tmp_path / "initial")
    for whole, resumed, best in run(2, resume_and_load_best, str(tmp_path), METHODS[method]):
        torch.testing.assert_close(resumed, whole, rtol=0, atol=1e-6)
        assert torch.equal(
            best, runs.weights(AutoModelForCausalLM.from_pretrained(tmp_path / "out/checkpoint-2"))
        )

"""The comparison of formats gives both sides the same model and the same gradient."""

import importlib
from copy import deepcopy

import pytest
import torch
from transformers import T5Config, T5ForConditionalGeneration

from benchmarks.simulated_all_reduce import SimulatedAllReduce
from tests.scripts.launches import ROOT


@pytest.fixture
def model(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    torch.manual_seed(0)
    sizes = {"vocab_size": 20, "d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
    return T5ForConditionalGeneration(T5Config(**sizes, decoder_start_token_id=0)).eval()


def test_a_cut_vocabulary_keeps_the_logits_of_its_tokens(model):
    kept, ids = torch.tensor([0, 1, 17, 4, 2]), torch.tensor([[2, 3, 4, 1]])
    before = model(kept[ids], labels=kept[ids]).logits[..., kept]
    importlib.import_module("small_tasks").cut_vocabulary(model, kept)
    torch.testing.assert_close(model(ids, labels=ids).logits, before)


def test_hosts_with_unequal_token_counts_get_the_whole_batchs_gradient(model):
    batch = {"input_ids": torch.randint(20, (2, 3)), "labels": torch.tensor([[5, 6, 1], [1, -100, -100]])}
    expected = torch.autograd.grad(model(**batch).loss, list(model.parameters()))
    stacked = {name: p.new_empty(2, *p.shape) for name, p in model.named_parameters()}
    network = SimulatedAllReduce("subbit(32)", stacked.items())  # matrices this small are sent exactly
    importlib.import_module("subbit_loss").average_gradients(model, batch, network, stacked)
    torch.testing.assert_close([p.grad for p in model.parameters()], list(expected))


def test_cocktail_moves_replicas_to_their_mean_and_loses_none_of_it(model):
    part = torch.nn.ModuleDict({"shared": model.shared, "norm": model.encoder.final_layer_norm})
    replicas = [deepcopy(part).double() for _ in range(3)]
    network = importlib.import_module("cocktail_sgd").CocktailExchange(replicas)
    weights = [replica.shared.weight.detach() for replica in replicas]
    for own in weights:
        own += torch.randn_like(own)
    before = torch.stack(weights)
    network.exchange(0)
    assert 0.05 < torch.stack(weights).ne(before).sum() / before.numel() <= 0.1
    for step in range(1, 100):
        network.exchange(step)
    torch.testing.assert_close(weights, [before.mean(0)] * 3)


def test_cocktail_keeps_the_largest_fifth_in_four_bits(model):
    values = torch.arange(128.0) ** 4
    sent = importlib.import_module("cocktail_sgd").compress(values)
    assert sent.nonzero().flatten().tolist() == list(range(102, 128))
    torch.testing.assert_close(sent.unique() * 7 / values.max(), torch.tensor([0.0, 3, 4, 5, 6, 7]))

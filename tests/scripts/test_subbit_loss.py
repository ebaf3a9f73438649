"""The comparison of formats gives both sides the same model and the same gradient."""

import importlib

import pytest
import torch
from transformers import T5Config, T5ForConditionalGeneration

from hf_decentral.allreduce.reduction import SimulatedAllReduce
from tests.scripts.launches import ROOT


@pytest.fixture
def model(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "scripts" / "maintenance")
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

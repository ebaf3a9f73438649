"""The authors' batches, validation splits, beam search and BLEU."""

import numpy as np
import pytest
import torch
from datasets import Dataset
from transformers import T5Config, T5ForConditionalGeneration

from hf_decentral.tools.text import bleu, paper_protocol
from hf_decentral.tools.text.batches import MixedLengthBatchSampler, RandomOffsetBatches
from hf_decentral.tools.text.corpus import Corpus


def test_workers_draw_their_own_lengths_and_every_row_once():
    lengths = np.random.default_rng(0).integers(1, 60, 2000)
    workers = [list(MixedLengthBatchSampler(lengths, 120, worker=k, workers=2, seed=0)) for k in range(2)]
    assert sorted(row for batches in workers for batch in batches for row in batch) == list(range(2000))
    longest = [[lengths[batch].max() for batch in batches] for batches in workers]
    assert abs(np.corrcoef(longest)[0, 1]) < 0.2


def test_random_offsets_resume_with_any_number_of_workers():
    tokens = np.arange(200, dtype=np.uint16)
    alone = RandomOffsetBatches(tokens, 8, 4)
    rows = torch.cat([next(alone) for _ in range(20)])
    assert (rows.diff() == 1).all() and len((rows[:, 0] % 8).unique()) == 8
    pair = [RandomOffsetBatches(tokens, 8, 2, worker=k, workers=2) for k in range(2)]
    for batches in pair:
        batches.load_state_dict(alone.state_dict())
    assert torch.equal(torch.cat(list(map(next, pair))), next(alone))


def test_validation_documents_are_those_of_train_test_split():
    texts = list(map(str, range(333)))
    expected = Dataset.from_dict({"text": texts}).train_test_split(0.05, seed=2357)
    corpus = Corpus("numbers", "", lambda skip: iter(texts[skip:])).hold_out_random_documents(0.05)
    assert set(corpus.iter_valid_documents(0.05)) == set(expected["test"]["text"])
    assert {text for _, text in corpus.iter_train_documents(0.05)} == set(expected["train"]["text"])


def test_every_hundredth_pair_is_held_out():
    train = Dataset.from_dict({"line": range(1, 251)})
    splits = paper_protocol.hold_out_training_pairs({"train": train, "validation": "given"})
    assert list(splits["validation"]["line"]) == [100, 200] and splits["test"] == "given"
    assert set(train["line"]) - set(splits["train"]["line"]) == {100, 200}


@pytest.mark.parametrize("beams", [1, 3])
def test_the_search_has_gnmt_s_penalty_and_a_limit_for_each_row(beams):
    torch.manual_seed(0)
    config = T5Config(vocab_size=9, d_model=8, d_kv=4, d_ff=8, num_layers=1, decoder_start_token_id=0)
    model, source = T5ForConditionalGeneration(config).eval(), torch.tensor([[3, 4, 5, 1], [3, 1, 0, 0]])
    found = model.generate(
        source, attention_mask=source > 0, max_length=99, suppress_tokens=[1], output_scores=True,
        return_dict_in_generate=True, **paper_protocol.build_search_arguments(source > 0, 1, beams, 0.6),
    )  # fmt: skip
    lengths = (found.sequences == 1).int().argmax(1) + 1  # with the start and end tokens
    assert (lengths - 2).tolist() == [54, 52]
    if beams > 1:
        sums = model.compute_transition_scores(found.sequences, found.scores, found.beam_indices).sum(1)
        torch.testing.assert_close(found.sequences_scores, sums / ((5 + lengths) / 6) ** 0.6)


def test_tokenized_bleu_splits_hyphens_and_unifies_quotes():
    ours, theirs = ['Der "EU-Gipfel" ist vorbei.'], ["Der „EU-Gipfel“ ist vorbei."]
    assert paper_protocol.tokenize_with_moses(theirs, "de") == ['Der " EU @-@ Gipfel " ist vorbei .']
    assert paper_protocol.compute_tokenized_bleu(ours, theirs, "de") == pytest.approx(100)
    assert bleu(ours, theirs).score < 50

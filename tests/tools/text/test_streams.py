"""A stream validates on its first documents, and its workers read their own files."""

import json
from dataclasses import replace

import datasets
import pytest
import torch
import transformers

from hf_decentral.errors import DataError
from hf_decentral.tools.text import TextData
from hf_decentral.tools.text.corpus import open_corpus
from tests.tools.text.byte_tokenizer import Bytes

PAPER_FRACTION = 0.0005


def write_files(folder, counts):
    for file, count in enumerate(counts):
        rows = (json.dumps({"text": f"{file} {row:05d}"}) + "\n" for row in range(count))
        (folder / f"part{file}.jsonl").write_text("".join(rows))
    return folder


def open_stream(folder, fraction=PAPER_FRACTION):
    """Each document fills one context of 8 tokens, and 10 are held out."""
    return TextData(open_corpus(str(folder), streaming=True), Bytes(), fraction, None, validation_tokens=80)


def decode(batch):
    return [bytes(row[:-1].tolist()).decode() for row in batch]


@pytest.mark.parametrize(
    ("counts", "files_by_worker"),
    [
        ([300] * 4, ["02", "13"]),
        ([300] * 2, ["0", "1", "0", "1"]),
        ([300] * 3, ["012", "012"]),
        ([600, 20], ["01", "01"]),  # or the second worker would repeat its 20 documents
        ([4, 300, 300], ["12"]),
    ],
)
def test_an_epoch_and_the_validation_have_every_document_once(tmp_path, counts, files_by_worker):
    data = open_stream(write_files(tmp_path, counts))
    documents = list(data.corpus.documents(0))
    (validation,) = data.make_validation_batches(8, 100)
    assert decode(validation) == documents[:10]
    trained = []
    for worker, files in enumerate(files_by_worker):
        batches = data.make_train_batches(8, 1, worker=worker, workers=len(files_by_worker))
        epoch = []
        for batch in batches:
            if batches.epoch:
                break
            epoch += decode(batch)
        assert {text[0] for text in epoch} == set(files)
        trained += epoch
    assert sorted(trained) == documents[10:]


def test_a_worker_reads_little_of_a_hub_stream_before_its_first_step(monkeypatch):
    read = []

    def generate(files):
        for file in files:
            for row in range(2000):
                read.append(file)
                yield {"text": f"{file} {row:05d}"}

    features = datasets.Features({"text": datasets.Value("string")})
    stream = datasets.IterableDataset.from_generator(generate, features, gen_kwargs={"files": [0, 1, 2, 3]})
    monkeypatch.setattr("hf_decentral.tools.text.hub.load_splits", lambda *_, **__: {"train": stream})
    data = open_stream("owner/text")
    data.make_validation_batches(8, 100)
    batches = data.make_train_batches(8, 2, worker=1, workers=2)
    assert decode(next(batches)) == ["1 00000", "1 00001"]
    assert set(read) == {0, 1} and len(read) < 800
    for _ in range(1100):
        next(batches)
    assert set(read) == {0, 1, 3}


def test_a_short_stream_holds_out_only_its_share(tmp_path):
    data = open_stream(write_files(tmp_path, [100]), fraction=0.05)
    assert len(data.make_validation_batches(8, 100)[0]) == 5
    assert decode(next(data.make_train_batches(8, 1))) == ["0 00005"]


def test_a_stream_of_files_resumes_exactly_and_with_other_workers(tmp_path):
    data = open_stream(write_files(tmp_path, [300] * 4))
    whole = data.make_train_batches(8, 50, worker=1, workers=2)
    for _ in range(7):
        next(whole)
    state = json.loads(json.dumps(whole.state_dict()))
    resumed = data.make_train_batches(8, 50, worker=1, workers=2)
    resumed.load_state_dict(state)
    assert all(torch.equal(next(whole), next(resumed)) for _ in range(10))
    alone = data.make_train_batches(8, 1)
    alone.load_state_dict(state)
    assert decode(next(alone)) == ["2 00110"]  # after 10 held-out and 700 trained documents


def test_an_older_run_keeps_its_evenly_spaced_validation(tmp_path):
    data = replace(open_stream(write_files(tmp_path, [20, 20]), fraction=0.1), validation_tokens=None)
    assert decode(data.make_validation_batches(8, 100)[0]) == ["0 00005", "0 00015", "1 00005", "1 00015"]
    assert decode(next(data.make_train_batches(8, 3, worker=1, workers=2))) == [
        "0 00001",
        "0 00003",
        "0 00007",
    ]


def test_a_tokenizer_that_drops_the_letters_of_the_text_is_refused(tmp_path):
    (tmp_path / "a.txt").write_text("закрой это окно " * 10, encoding="utf-8")
    pieces = [("<pad>", 0.0), ("</s>", 0.0), ("<unk>", 0.0), ("\u2581", -1.0)]
    data = replace(open_stream(tmp_path), tokenizer=transformers.T5Tokenizer(vocab=pieces, extra_ids=0))
    with pytest.raises(DataError, match="100 % of the words"):
        data.check_tokenizer_knows_text()

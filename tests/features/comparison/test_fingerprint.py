"""Fingerprints of data sets find one changed row, and ignore what may differ between machines."""

from dataclasses import dataclass

import datasets
import numpy as np
import pandas as pd
import pytest
import torch
from torch.utils.data import ConcatDataset, Dataset, IterableDataset, Subset, TensorDataset
from transformers import BatchEncoding

from hf_decentral.features.comparison import fingerprint
from hf_decentral.features.comparison.fingerprint import are_shards, hash_loaded_samples
from hf_decentral.features.comparison.fingerprint import compute_data_fingerprint as compute

ROWS = [[k, k + 1] for k in range(50)]


class Own(Dataset):
    def __init__(self, stored, rows=50):
        self.stored, self.rows, self.seed, self.rng = stored, rows, id(self), np.random.default_rng()

    def __len__(self):
        return self.rows

    def __getitem__(self, row):
        raise AssertionError("this may draw random numbers, or open a file")


@dataclass
class Features:
    ids: list


def table(values):
    return datasets.Dataset.from_dict({"column": values})


KINDS = {
    "tokens": table,
    "text": lambda rows: table([None, *map(str, rows[1:])]),
    "chat": lambda rows: table([[{"role": "user", "content": str(row)}] for row in rows]),
    "matrices": lambda rows: table([[row] for row in rows]).cast_column(
        "column", datasets.Array2D((1, 2), "int32")
    ),
    "shuffled": lambda rows: table(rows).shuffle(0).with_format("torch"),
    "wrapped": lambda rows: Own(table(rows)),
    "list": lambda rows: [{"ids": torch.tensor(row)} for row in rows],
    "records": lambda rows: Own(list(map(Features, rows))),
    "encoding": lambda rows: Own(BatchEncoding({"ids": rows})),
    "flat": lambda rows: Own(np.array(rows).ravel()),
    "frame": lambda rows: Own(pd.DataFrame({"text": list(map(str, rows))})),
    "subset": lambda rows: Subset(TensorDataset(torch.tensor(rows)), range(50)),
    "joined": lambda rows: ConcatDataset([table(rows[:9]), rows[9:]]),
}


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
def test_one_changed_row_or_another_order_is_found(make):
    same = compute(make(ROWS))
    assert same == compute(make(ROWS)) and same.rows == 50
    assert same != compute(make([*ROWS[:37], [37, 0], *ROWS[38:]]))
    assert same != compute(make(ROWS[::-1]))


def test_storage_transforms_and_folders_do_not_count():
    whole = compute(table(ROWS))
    assert whole == compute(datasets.concatenate_datasets([table(ROWS[:7]), table(ROWS[7:])]))
    assert whole == compute(table(ROWS[::-1]).select(range(49, -1, -1)))
    assert whole == compute(table(ROWS).with_transform(lambda rows: 1 / 0))
    here, there, other = (
        compute(table([{"path": p}])) for p in ("/data/a/1.png", "/mnt/1.png", "/mnt/2.png")
    )
    assert here == there != other


@pytest.mark.parametrize("folder", ["", "/", "~/my data/", "../", "data-2/a/", "file:///mnt/", "s3://eu/"])
def test_only_the_last_name_of_a_path_counts(folder):
    assert compute([f"{folder}1.png"]) == compute(["/data/1.png"]) != compute([f"{folder}2.png"])


@pytest.mark.parametrize("text", ["{}/4", "{}/2.5", "see {}/a.py", "/* {} */ x", "// {}/b", "/{}\n/b"])
def test_text_with_a_slash_is_no_path(text):
    assert compute([text.format(1)]) != compute([text.format(3)])


@pytest.mark.parametrize("name", ["cache", "_image_cache", "buffer"])
def test_caches_and_declared_attributes_do_not_count(name):
    class Lazy(Own):
        machine_local_attributes = ("buffer",)

    def make(source, leftover):
        setattr(data := Lazy(source), name, np.full(50, leftover))
        return compute(Subset(data, range(50)))

    assert make(ROWS, 0) == make(ROWS, 1) != make(ROWS[::-1], 1)
    assert (make(None, 0) == make(None, 1)) == (name == "buffer")


def test_a_stream_is_not_read():
    class Stream(IterableDataset):
        def __iter__(self):
            raise AssertionError

    assert compute(Stream()) == compute(table(ROWS).to_iterable_dataset()) == compute(None) == (None, {})


def test_huge_data_is_sampled_evenly(monkeypatch):
    monkeypatch.setattr(fingerprint, "_BUDGET_BYTES", 2**18)
    assert compute(Own(np.broadcast_to(1, 10**14), 10**11)).checksums
    changed = np.zeros(10**6)
    changed[700_000:720_000] = 1
    assert compute(changed) != compute(np.zeros(10**6))


def test_a_dataset_dict_is_compared_split_by_split():
    table = datasets.Dataset.from_dict({"text": ["a", "b", "c"]})
    first = compute(datasets.DatasetDict(x=table, y=table, z=table, short=table.select([0])))
    other = compute(datasets.DatasetDict(x=table, y=table, z=table, short=table.select([1])))
    assert [name for name in first.checksums if first.checksums[name] != other.checksums[name]] == [
        "short.text"
    ]


@pytest.mark.parametrize("rows", [20, 10_000])
def test_shards_are_told_from_copies_in_another_order(rows):
    def load(indices):
        return hash_loaded_samples([{"label": k % 2, "text": f"line {k}" if k % 5 else ""} for k in indices])

    assert are_shards(load(range(0, rows, 2)), load(range(1, rows, 2)))
    assert not are_shards(load(range(rows)), load(reversed(range(rows))))


def test_a_field_with_its_own_randomness_does_not_make_copies_look_like_shards():
    class Augmented(list):
        def __getitem__(self, index):
            return {"input": np.random.default_rng().random(4), "label": super().__getitem__(index) % 10}

    ordered = hash_loaded_samples(Augmented(range(100)))
    shuffled = hash_loaded_samples(Augmented(range(99, -1, -1)))
    assert ordered == hash_loaded_samples(Augmented(range(100)))
    assert ordered != shuffled and not are_shards(ordered, shuffled)

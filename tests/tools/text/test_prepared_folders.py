"""The folders that fairseq, nanoGPT and llm.c leave are read as their makers mean them."""

import pickle
import re
from itertools import islice

import numpy as np
import pytest

from hf_decentral.errors import DataError
from hf_decentral.tools.text import load_pairs, load_text
from hf_decentral.tools.text.batches import StridedBatches, StridedOffsetBatches
from hf_decentral.tools.text.corpus import open_corpus
from hf_decentral.tools.text.held_out import describe_overlap
from hf_decentral.tools.text.token_files import find_token_files

TOKENS = np.arange(4000) % 250


def write_corpus(folder, stem, lines):
    (folder / stem).parent.mkdir(parents=True, exist_ok=True)
    for language in ("en", "de"):
        (folder / f"{stem}.{language}").write_text("".join(f"{line}\n" for line in lines), "utf-8")


def read_sources(folder, **options):
    return {
        name: list(own["source"])
        for name, own in load_pairs("en", "de", dataset_name=str(folder), **options).items()
    }


def test_fairseqs_folder_gives_its_top_level_in_whole_words(tmp_path):
    numbers = {"train": range(20), "valid": range(20, 23), "test": range(23, 27)}
    write_corpus(
        tmp_path, "tmp/train.tags.en-de.tok", [f"It &apos;s a well @-@ known number {k} ." for k in range(23)]
    )
    for split, own in numbers.items():
        lines = [f"It &apos;s a well @@@ -@ known num@@ ber {k} ." for k in own]
        write_corpus(tmp_path, f"tmp/{split}", [line.replace("@@ ", "") for line in lines])
        write_corpus(tmp_path, f"tmp/bpe.{split}", lines)
        write_corpus(tmp_path, split, lines)
    expected = [[f"It 's a well-known number {k} ." for k in own] for own in numbers.values()]
    assert list(read_sources(tmp_path).values()) == expected
    assert len(read_sources(tmp_path, as_stored=True)["train"]) == 83  # as the runs of 0.10.0 resume


@pytest.mark.parametrize(
    ("line", "read"),
    [
        ("\u2581Sen tence \u2581one .", "Sentence one."),
        ("a well ##AT##-##AT## known &quot; word &quot; .", 'a well-known " word " .'),
        ("Write &amp; for the sign.", "Write &amp; for the sign."),
        ("A hunk begins with @@ -1 +1 @@ in a patch.", "A hunk begins with @@ -1 +1 @@ in a patch."),
    ],
)
def test_only_tokenized_text_is_restored(tmp_path, line, read):
    write_corpus(tmp_path, "train", [line])
    assert read_sources(tmp_path) == {"train": [read]}


@pytest.mark.parametrize(
    ("stems", "validation", "test"),
    [
        ("newstest2013 newstest2014", "newstest2013", "newstest2014"),
        ("tst2011 tst2012 tst2013", "tst2012", "tst2013"),
        ("val test_2016_flickr test_2017_flickr test_2017_mscoco", "val", "test_2017_mscoco"),
        ("valid test test2016", "valid", "test"),
        (
            "newsdev2016 newstest2016 newstest2016.tok newstest2016.tok.bpe.32000",
            "newsdev2016",
            "newstest2016",
        ),
        (
            "train.tok.clean dev-00000-of-00002 dev-00001-of-00002",
            "dev-00000-of-00002 dev-00001-of-00002",
            "",
        ),
        ("valid test16 test17", "valid", "test17"),
        ("valid test tst13", "valid", "test"),
        ("2016/test 2017/test train_tmp/train", "2016/test", "2017/test"),
        ("dev/dev devtest/devtest", "dev/dev", "devtest/devtest"),
        ("dev/a dev/b test/a", "dev/a dev/b", "test/a"),
    ],
)
def test_one_test_set_and_one_stage_are_read(tmp_path, stems, validation, test):
    for stem in ("train", *stems.split()):
        write_corpus(tmp_path, stem, [stem])
    expected = {"train": ["train"], "validation": validation.split(), "test": test.split()}
    assert read_sources(tmp_path) == {name: own for name, own in expected.items() if own}


def test_a_flag_picks_another_test_set_which_then_does_not_validate(tmp_path):
    for stem in ("train", "newstest2014", "newstest2015"):
        write_corpus(tmp_path, stem, [stem])
    assert read_sources(tmp_path, test=tmp_path / "newstest2014.de") == {
        "train": ["train"],
        "test": ["newstest2014"],
    }


def test_held_out_pairs_in_the_training_pairs_are_counted():
    train = [["a", "b"], ["c", "d"]]
    assert "1 of 2 test pairs" in describe_overlap(
        train, {"validation": [["a", "x"]], "test": [["c", "d"], ["e", "f"]]}
    )
    assert not describe_overlap(train, {"test": [["a", "d"]]})


def test_wikitexts_raw_files_are_text(tmp_path):
    for split in ("train", "valid", "test"):
        (tmp_path / f"wiki.{split}.raw").write_text(split)
    corpus = open_corpus(str(tmp_path))
    assert (list(corpus.documents(0)), list(corpus.held_out())) == (["train"], ["valid"])


def encode(tokens, dtype="<u2", magic=0):
    header = np.array([magic, 1, len(tokens)] + [0] * 253, "<i4").tobytes() if magic else b""
    return header + np.array(tokens, dtype).tobytes()


def write_layout(folder, layout):
    if layout == "npy":
        np.save(folder / "edu_train_000001.npy", TOKENS.astype("u2"))
        np.save(folder / "edu_val_000000.npy", TOKENS[7:107].astype("i4"))
    elif layout.startswith("llm.c"):
        how = ("<u4", 20240801) if "Llama" in layout else ("<u2", 20240520)
        (folder / "fineweb_val_000000.bin").write_bytes(encode(TOKENS[7:107], *how))
        for number, shard in enumerate(np.split(TOKENS, [1, 1003]), 1):
            (folder / f"fineweb_train_{number:06}.bin").write_bytes(encode(shard, *how))
    else:
        dtype = {"nanoGPT": "<u2", "32 bits": "<u4", "64 bits": "<i8"}[layout]
        (folder / "train.bin").write_bytes(encode(TOKENS, dtype))
        (folder / "val.bin").write_bytes(encode(TOKENS[7:107], dtype))
        (folder / "notes.txt").write_text("Prepared in May.")


@pytest.mark.parametrize("layout", ["nanoGPT", "32 bits", "64 bits", "llm.c", "llm.c for Llama", "npy"])
def test_token_files_give_their_tokens(tmp_path, layout):
    write_layout(tmp_path, layout)
    train, valid = find_token_files(str(tmp_path), trains_tokenizer=True).map(250, 0.05)
    assert np.array_equal(train[:], TOKENS) and np.array_equal(valid[:], TOKENS[7:107])


def test_without_a_validation_file_the_last_tokens_are_held_out(tmp_path):
    write_layout(tmp_path, "llm.c")
    (tmp_path / "fineweb_val_000000.bin").unlink()
    train, valid = find_token_files(str(tmp_path), trains_tokenizer=False).map(250, 0.25)
    assert np.array_equal(train[:], TOKENS[:3000]) and np.array_equal(valid[:], TOKENS[3000:])


@pytest.mark.parametrize(
    ("content", "told"),
    [
        (encode([*TOKENS, 250, *TOKENS]), "holds the token 250"),
        (encode(TOKENS, magic=20240520)[:-2], "4,000 tokens"),
        (encode(TOKENS)[:-1], "complete file"),
        (b"", "complete file"),
    ],
    ids=["vocabulary", "cut shard", "odd", "empty"],
)
def test_a_bad_token_file_is_refused_before_training(tmp_path, content, told):
    write_layout(tmp_path, "nanoGPT")
    (tmp_path / "train.bin").write_bytes(content)
    with pytest.raises(DataError, match=f"(?s)train.bin.*{re.escape(told)}"):
        find_token_files(str(tmp_path), trains_tokenizer=False).map(250, 0.05)


def test_other_arrays_are_no_tokens_and_unnamed_shards_are_for_training(tmp_path):
    for name in ("train_labels.npy", "training_args.bin", "shard_001.bin"):
        (tmp_path / name).write_bytes(encode(TOKENS))
    assert not find_token_files(str(tmp_path), trains_tokenizer=False)
    (tmp_path / "val.bin").write_bytes(encode(TOKENS))
    assert find_token_files(str(tmp_path), False) == ([tmp_path / "shard_001.bin"], [tmp_path / "val.bin"])


def test_the_text_beside_its_tokens_is_read_for_a_new_or_an_unknown_vocabulary(tmp_path):
    write_layout(tmp_path, "nanoGPT")
    (tmp_path / "input.txt").write_text("word " * 4000)
    assert find_token_files(str(tmp_path), trains_tokenizer=False)
    assert not find_token_files(str(tmp_path), trains_tokenizer=True)
    (tmp_path / "meta.pkl").touch()
    assert not find_token_files(str(tmp_path), trains_tokenizer=False)
    (tmp_path / "input.txt").unlink()
    with pytest.raises(DataError, match=r"meta\.pkl"):
        find_token_files(str(tmp_path), trains_tokenizer=True)


@pytest.mark.parametrize("contexts", [2, 12, 30, 97])
def test_an_epoch_has_each_context_once_and_resumes(contexts):
    tokens = np.arange(4 * contexts + 3)
    batches = StridedBatches(tokens, 4, 1, seed=contexts)
    assert sorted(int(batch[0, 0]) for batch in islice(batches, contexts)) == list(range(0, 4 * contexts, 4))
    for kind in (StridedBatches, StridedOffsetBatches):
        whole, resumed = kind(tokens, 4, 2), kind(tokens, 4, 2)
        next(whole)
        resumed.load_state_dict(whole.state_dict())
        for batch, other in islice(zip(whole, resumed, strict=True), 2 * contexts):
            assert batch.equal(other) and (batch.diff() == 1).all()


@pytest.mark.parametrize("paper_protocol", [False, True])
def test_a_file_of_20_gb_is_neither_read_nor_copied(tmp_path, paper_protocol):
    load_text(None, "bpe:257", cache_dir=str(tmp_path / "first")).tokenizer.save_pretrained(
        tmp_path / "bytes"
    )
    (tmp_path / "data").mkdir()
    write_layout(tmp_path / "data", "nanoGPT")
    with (tmp_path / "data/train.bin").open("ab") as file:
        file.truncate(20 * 10**9)
    data = load_text(
        str(tmp_path / "data"),
        str(tmp_path / "bytes"),
        cache_dir=str(tmp_path / "cache"),
        paper_protocol=paper_protocol,
    )
    batches = data.make_train_batches(64, 8)
    assert next(batches).shape == (8, 64) and batches.per_epoch == 10**10 // 512
    assert len(pickle.dumps(batches)) < 10_000 and not (tmp_path / "cache").exists()
    assert data.make_validation_batches(64, 8)[0].tolist() == [TOKENS[7:71].tolist()]

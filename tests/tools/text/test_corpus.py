"""Documents out of local files, and what is said about files that cannot be read."""

from __future__ import annotations

import gzip
import json
import re
from pathlib import Path

import pytest

from hf_decentral.errors import DataError, SettingsError
from hf_decentral.tools.text import corpus, load_text, readers


def write(path: Path, content: str | bytes) -> Path:
    raw = content.encode() if isinstance(content, str) else content
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".gz":
        raw = gzip.compress(raw)
    path.write_bytes(raw)
    return path


def read_documents(path, column):
    return corpus.open_corpus(str(path), column).documents(0)


def lines(*texts: str, key: str = "text") -> str:
    return "".join(json.dumps({key: text}) + "\n" for text in texts)


@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz"])
def test_json_lines_are_documents(tmp_path: Path, name: str) -> None:
    path = write(tmp_path / name, lines("one", "", "zwei\nZeilen", "drei ☃") + "\n")
    assert list(read_documents(path, "text")) == ["one", "zwei\nZeilen", "drei ☃"]


@pytest.mark.parametrize("name", ["a.txt", "a.txt.gz"])
def test_plain_text_is_cut_at_blank_lines_and_nothing_is_lost(tmp_path: Path, name: str) -> None:
    paragraphs = [f"paragraph {k} " + "words " * 300 for k in range(20)]
    path = write(tmp_path / name, "\n\n".join(paragraphs))
    items = list(read_documents(path, "text"))
    assert len(items) > 2
    assert all(piece.startswith("paragraph") for piece in items)
    assert "".join(items).replace("\n", "") == "".join(paragraphs)


def test_parquet_is_read_by_column(tmp_path: Path) -> None:
    pyarrow = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")
    table = pyarrow.table({"words": ["one", None, "two"], "n": [1, 2, 3]})
    parquet.write_table(table, tmp_path / "a.parquet")
    assert list(read_documents(tmp_path / "a.parquet", "words")) == ["one", "two"]
    with pytest.raises(DataError, match=r"no column 'text'(.|\n)*'n', 'words'(.|\n)*--text_column"):
        list(read_documents(tmp_path / "a.parquet", "text"))
    with pytest.raises(DataError, match="holds int values"):
        list(read_documents(tmp_path / "a.parquet", "n"))
    write(tmp_path / "b.parquet", b"no parquet at all")
    with pytest.raises(DataError, match="cannot be read"):
        list(read_documents(tmp_path / "b.parquet", "text"))


def test_a_long_line_is_read_in_pieces_without_tearing_characters(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(corpus, "LINE_BYTES", 7)
    text = "aé☃😀" * 50
    assert "".join(read_documents(write(tmp_path / "a.txt", text), "text")) == text
    record = write(tmp_path / "a.jsonl", json.dumps({"text": text}, ensure_ascii=False) + "\n" + lines("b"))
    assert list(read_documents(record, "text")) == [text, "b"]


def test_marks_within_a_file_and_raw_controls_do_not_stop_it(tmp_path: Path) -> None:
    raw = b'\xef\xbb\xbf{"text": "one"}\r\n\r\n\xef\xbb\xbf{"text": "t\tab"}\r\n{"text": "three"}'
    path = write(tmp_path / "a.jsonl", raw)
    assert list(readers.read_json_records(path)) == [
        (1, {"text": "one"}),
        (3, {"text": "t\tab"}),
        (4, {"text": "three"}),
    ]


BAD = {
    "empty.txt": (b"", "holds no text"),
    "blank.txt": (b" \n\n \n", "holds no text"),
    "empty.jsonl": (b"", "holds no text"),
    "binary.txt": (b"abc\0def" * 10, "cannot be decoded.*zero bytes"),
    "utf16.txt": ("some text".encode("utf-16-le"), "zero bytes(.|\n)*as UTF-8"),
    "torn.txt": ("☃ torn ☃".encode()[:-1], "cannot be decoded"),
    "torn.jsonl": (b'{"text": "a"}\n{"text": "b\n', "Line 2 of"),
    "list.jsonl": (b"[1, 2]\n", "it is a list"),
    "key.jsonl": (b'{"body": "a"}\n', "no column 'text'"),
    "number.jsonl": (b'{"text": 3}\n', "holds only numbers"),
}


@pytest.mark.parametrize("name", BAD)
def test_bad_files_get_a_sentence(tmp_path: Path, name: str) -> None:
    raw, expected = BAD[name]
    path = write(tmp_path / name, raw)
    with pytest.raises(DataError, match=expected) as caught:
        list(read_documents(path, "text"))
    assert name in str(caught.value)
    assert len(str(caught.value).splitlines()) == 3


def test_a_torn_archive_is_named(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl.gz"
    path.write_bytes(gzip.compress(lines(*"abcdefgh" * 500).encode())[:-40])
    with pytest.raises(DataError, match=r"a\.jsonl\.gz.*cannot be read"):
        list(read_documents(path, "text"))


@pytest.mark.parametrize("dataset", ["./nothing", "/no/such/folder", "nothing.jsonl", "a/b/c"])
def test_missing_paths(dataset: str) -> None:
    with pytest.raises(DataError, match=f"folder '{dataset}'"):
        corpus.open_corpus(dataset)


def test_unknown_endings_and_empty_folders(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="holds no text"):
        corpus.open_corpus(str(tmp_path))
    write(tmp_path / "a.pdf", b"x")
    with pytest.raises(DataError, match=r"a\.pdf.*extension"):
        corpus.open_corpus(str(tmp_path / "a.pdf"))


def test_an_unknown_name_on_the_hub(monkeypatch: pytest.MonkeyPatch) -> None:
    datasets = pytest.importorskip("datasets")
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    with pytest.raises(DataError, match="cannot be loaded"):
        corpus.open_corpus("nobody-at-all/no-such-dataset")


def test_a_folder_uses_its_own_validation_file(tmp_path: Path) -> None:
    write(tmp_path / "train.jsonl", lines(*(f"train {k}" for k in range(50))))
    write(tmp_path / "valid.jsonl", lines("held out"))
    write(tmp_path / "test.jsonl", lines("never read"))
    settings = corpus.open_corpus(str(tmp_path))
    assert [text for _, text in settings.iter_train_documents(0.1)] == [f"train {k}" for k in range(50)]
    assert list(settings.iter_valid_documents(0.1)) == ["held out"]


def test_names_that_only_begin_like_a_split_are_trained_on(tmp_path: Path) -> None:
    write(tmp_path / "test-drive.txt", "a")
    write(tmp_path / "validity.txt", "b")
    write(tmp_path / "validation-00000-of-00001.txt", "c")
    settings = corpus.open_corpus(str(tmp_path))
    assert [text for _, text in settings.iter_train_documents(0.5)] == ["a", "b"]
    assert list(settings.iter_valid_documents(0.5)) == ["c"]


def test_the_split_by_position_is_disjoint_and_complete_and_can_be_entered_anywhere(tmp_path: Path) -> None:
    texts = [f"document {k}" for k in range(103)]
    settings = corpus.open_corpus(str(write(tmp_path / "a.jsonl", lines(*texts))))
    train = list(settings.iter_train_documents(0.05))
    valid = list(settings.iter_valid_documents(0.05))
    assert sorted([text for _, text in train] + valid) == sorted(texts)
    assert len(valid) == 5
    assert list(settings.iter_train_documents(0.05, skip=40)) == [pair for pair in train if pair[0] >= 40]


@pytest.mark.parametrize("fraction", [0.0, -0.1, 0.9, 1.0])
def test_a_share_that_leaves_nothing(fraction: float) -> None:
    with pytest.raises(SettingsError, match="validation_fraction"):
        load_text(validation_fraction=fraction)


def test_the_fingerprint_follows_the_text(tmp_path: Path) -> None:
    path = write(tmp_path / "a.txt", "one")
    before = corpus.open_corpus(str(path)).fingerprint
    assert corpus.open_corpus(str(path)).fingerprint == before
    write(path, "two, longer")
    assert corpus.open_corpus(str(path)).fingerprint != before


def test_a_saved_dataset(tmp_path: Path) -> None:
    datasets = pytest.importorskip("datasets")
    rows = datasets.Dataset.from_dict({"text": ["a", None, "b", "c"]})
    rows.save_to_disk(str(tmp_path / "saved"))
    settings = corpus.open_corpus(str(tmp_path / "saved"))
    assert [text for _, text in settings.iter_train_documents(0.25)] == ["a", "", "c"]
    assert list(settings.iter_valid_documents(0.25)) == ["b"]
    with pytest.raises(DataError, match="no column 'body'"):
        corpus.open_corpus(str(tmp_path / "saved"), "body")


def test_the_text_of_the_package_is_there() -> None:
    settings = corpus.open_corpus(None)
    assert sum(len(text) for _, text in settings.iter_train_documents(0.05)) > 300_000
    assert (corpus.TINY.parent / "NOTICE.md").exists()


@pytest.mark.parametrize(
    ("end", "encoding"), [("\r\n", "utf-8-sig"), ("\r", "utf-8"), ("\r\n", "utf-16"), ("\r\n", "cp1252")]
)
def test_line_ends_and_encodings_give_the_same_text(tmp_path: Path, end: str, encoding: str) -> None:
    path = write(tmp_path / "A.TXT", f"Schön.{end}A heron waits.{end}".encode(encoding))
    assert list(corpus.open_corpus(str(path)).documents(0)) == ["Schön.\nA heron waits."]


@pytest.mark.parametrize(
    "pattern", ["wiki.{}.txt", "Wiki_{}.TXT", "{}/a.txt", "c4-{}.001.txt.gz", "{}_en.txt"]
)
def test_splits_are_told_by_name_and_logged(tmp_path: Path, caplog, pattern: str) -> None:
    for split in ("train", "valid", "test"):
        write(tmp_path / pattern.format(split), split)
    write(tmp_path / ".ipynb_checkpoints" / "a.txt", "hidden")
    with caplog.at_level("INFO", logger="hf_decentral.tools.text"):
        found = corpus.open_corpus(str(tmp_path))
    assert (list(found.documents(0)), list(found.iter_valid_documents(0.1))) == (["train"], ["valid"])
    logged = re.sub(r" \(\d+ B\)", " (SIZE)", caplog.text)
    assert f"validation: {pattern.format('valid')} (SIZE); unused: {pattern.format('test')} (SIZE)" in logged


def test_titles_that_mention_a_split_are_trained_on_with_a_warning(tmp_path: Path, caplog) -> None:
    write(tmp_path / "night-train.txt", "a")
    write(tmp_path / "turing-test.txt", "b")
    assert list(corpus.open_corpus(str(tmp_path)).documents(0)) == ["a", "b"]
    assert "turing-test.txt: used for training" in caplog.text


def test_tables_are_read_where_a_folder_has_no_other_text(tmp_path: Path) -> None:
    write(tmp_path / "a.csv", 'Text\r\n"one,\r\n\r\ntwo"\r\nNone\r\n')
    write(tmp_path / "b.json", '[{"text": "half \\ud83d"}]')
    readme = write(tmp_path / "README.txt", "about")
    assert list(corpus.open_corpus(str(tmp_path)).documents(0)) == ["one,\n\ntwo", "None", "half \ufffd"]
    readme.rename(tmp_path / "book.txt")
    assert list(corpus.open_corpus(str(tmp_path)).documents(0)) == ["about"]


def test_markdown_is_read_beside_text_and_skipped_files_are_named(tmp_path: Path, caplog) -> None:
    write(tmp_path / "a.txt", "The river runs past the mill.\n")
    heron = write(tmp_path / "b.md", "# Herons\nA heron waits there.\n")
    write(tmp_path / "c.csv", "text\nA swan passes.\n")
    write(tmp_path / "d.pdf", "x")
    write(tmp_path / "README.md", "about")
    texts = ["The river runs past the mill.", "# Herons\nA heron waits there."]
    assert list(corpus.open_corpus(str(tmp_path)).documents(0)) == texts
    assert "c.csv, d.pdf: not read" in caplog.text and "README" not in caplog.text
    assert list(corpus.open_corpus(str(heron)).documents(0)) == texts[1:]
    (tmp_path / "a.txt").unlink()
    assert list(corpus.open_corpus(str(tmp_path)).documents(0)) == ["A swan passes."]
    assert "b.md, d.pdf: not read" in caplog.text
    (tmp_path / "c.csv").unlink()
    assert list(corpus.open_corpus(str(tmp_path)).documents(0)) == texts[1:]


@pytest.mark.parametrize(
    ("name", "content"),
    [("b.txt", ""), ("b.txt", "\ufeff\r\n"), ("b.txt", " " * 2000), ("b.jsonl.gz", ""), ("valid.txt", "")],
    ids=["empty", "mark", "spaces", "compressed", "validation"],
)
def test_a_blank_file_in_a_folder_is_skipped_with_one_warning(tmp_path: Path, caplog, name, content) -> None:
    write(tmp_path / "a.txt", "The river runs past the mill.\n")
    write(tmp_path / name, content)
    found = corpus.open_corpus(str(tmp_path))
    assert list(found.documents(0)) == list(found.documents(0)) == ["The river runs past the mill."]
    assert found.held_out is None and caplog.text.count(f"{name}: no text, skipped") == 1


@pytest.mark.parametrize("spaces", [0, 2000])
def test_validation_text_never_replaces_blank_training_text(tmp_path: Path, spaces: int) -> None:
    write(tmp_path / "train.txt", " " * spaces)
    write(tmp_path / "valid.txt", "held out")
    with pytest.raises(DataError, match="holds no text"):
        list(corpus.open_corpus(str(tmp_path)).documents(0))

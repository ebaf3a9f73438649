"""METEOR beside nltk called directly, and WordNet in all the places where it may lie."""

from __future__ import annotations

import hashlib
import os
import re
import threading
import zipfile
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.parse import urlparse

import pytest

from hf_decentral.errors import SettingsError
from hf_decentral.tools.text import metrics
from hf_decentral.tools.text.metrics import find_wordnet, get_meteor_unavailable_warning, meteor
from tests.tools.text import small_wordnet

GUIDE = "It is a guide to action which ensures that the military always obeys the commands of the party"
GUIDES = [
    "It is a guide to action that ensures that the military will forever heed Party commands",
    "It is the guiding principle which guarantees the military forces always being under the command of the "
    "Party",
    "It is the practical guide for the army always to heed the directions of the party",
]


@pytest.fixture(autouse=True)
def only_what_a_test_names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No WordNet of this machine, and none of an earlier test."""
    import nltk.data

    monkeypatch.delenv("NLTK_DATA", raising=False)
    monkeypatch.setattr(nltk.data, "path", [str(tmp_path / "nowhere")])
    metrics._read_wordnet.cache_clear()


@pytest.mark.slow
@pytest.mark.needs("../shared/data/nltk_data")
def test_the_real_one_gives_published_values_and_synonyms_packed_and_unpacked(tmp_path):
    place = small_wordnet.REAL
    for prediction, references, published in (
        (GUIDE, GUIDES[:1], 0.6944),
        (GUIDE, GUIDES, 0.6944),
        ("non matching hypothesis", ["this is a cat"], 0.0),
        ("on the mat sat the cat", ["The cat sat on the mat"], 0.5),
        ("The cat was sat on the mat", ["The cat sat on the mat"], 0.9654),
    ):
        assert round(meteor([prediction], [references], wordnet=place), 4) == published
    assert meteor(["auto"], ["car"], wordnet=place) > 0
    assert meteor(["zebra"], ["car"], wordnet=place) == 0
    # nltk hands stems to WordNet, and 'automobil' is no word; our score is nltk's.
    assert meteor(["automobile"], ["car"], wordnet=place) == 0
    scored = meteor([GUIDE, "auto"], [GUIDES, "car"], wordnet=place)
    with zipfile.ZipFile(place / "corpora" / "wordnet.zip") as archive:
        archive.extractall(tmp_path / "corpora")
    assert meteor([GUIDE, "auto"], [GUIDES, "car"], wordnet=tmp_path) == scored


@pytest.mark.filterwarnings("ignore:The multilingual functions are not available")
def test_it_is_the_mean_of_nltks_sentences(tmp_path):
    small_wordnet.unpacked(tmp_path)
    predictions = ["The autos stopped, didn't they?", "Nothing matches here.", GUIDE, "", "An auto. Stop"]
    references = [
        ["The car has stopped, has it not?"],
        ["Quite other words"],
        GUIDES,
        ["No"],
        ["A car. Stops"],
    ]
    scored = meteor(predictions, references, wordnet=tmp_path)
    import nltk.data
    from nltk.corpus.reader.wordnet import WordNetCorpusReader
    from nltk.corpus.util import LazyCorpusLoader
    from nltk.tokenize import NLTKWordTokenizer
    from nltk.translate.meteor_score import meteor_score

    # As in nltk.corpus, where it stays loaded from wherever it was found first.
    nltk.data.path.append(str(tmp_path))
    direct = LazyCorpusLoader("wordnet", WordNetCorpusReader, None)
    cut = NLTKWordTokenizer().tokenize
    expected = [
        meteor_score([cut(text) for text in texts], cut(prediction), wordnet=direct)
        for prediction, texts in zip(predictions, references, strict=True)
    ]
    for stream in direct._data_file_map.values():  # nltk's reader never closes them
        stream.close()
    assert scored == pytest.approx(sum(expected) / 5, abs=1e-12)
    assert expected[0] > 0 and expected[3] == 0


def test_the_best_of_several_references_and_one_score_whatever_the_shards(tmp_path):
    place = small_wordnet.unpacked(tmp_path)
    assert meteor(["a b c"], [["x y z", "a b c", "a c"]], wordnet=place) == meteor(
        ["a b c"], ["a b c"], wordnet=place
    )
    predictions = [f"{GUIDE} {k} {'the ' * k}" for k in range(13)]
    references = [GUIDES[: 1 + k % 3] for k in range(13)]
    whole = meteor(predictions, references, wordnet=place)
    for workers in (2, 3):
        order = [k for worker in range(workers) for k in range(worker, 13, workers)]
        shards = meteor([predictions[k] for k in order], [references[k] for k in order], wordnet=place)
        assert shards == whole


def test_empty_sentences_and_source_equal_to_target(tmp_path):
    place = small_wordnet.unpacked(tmp_path)
    for prediction, reference in (("", "a b"), ("a b", ""), ("", ""), (" ", "a")):
        assert meteor([prediction], [reference], wordnet=place) == 0
    # Six words in one chunk: 1 - 0.5 (1/6)^3.
    assert meteor([GUIDE[:22]], [GUIDE[:22].upper()], wordnet=place) == pytest.approx(1 - 0.5 / 6**3)


def test_the_weights(tmp_path):
    place = small_wordnet.unpacked(tmp_path)
    # One match: precision 1/2, recall 1, one chunk.
    assert meteor(["a x"], ["a"], wordnet=place) == pytest.approx((1 - 0.5) * 0.5 / (0.9 * 0.5 + 0.1))


@pytest.mark.parametrize("form", ["unpacked", "packed"])
@pytest.mark.parametrize("named", ["nltk_data", "corpora", "itself"])
def test_wordnet_is_found_where_it_is_named(tmp_path, form, named):
    lies = getattr(small_wordnet, form)(tmp_path / "nltk_data")
    place = {"nltk_data": tmp_path / "nltk_data", "corpora": lies.parent, "itself": lies}[named]
    assert find_wordnet(place) == find_wordnet(str(place)) == lies.resolve()
    assert meteor(["auto"], ["car"], wordnet=place) > 0
    assert meteor(["zebra"], ["car"], wordnet=place) == 0


def test_the_environment_and_nltks_path(tmp_path, monkeypatch):
    import nltk.data

    assert find_wordnet() is None
    first, second = small_wordnet.packed(tmp_path / "one"), small_wordnet.unpacked(tmp_path / "two")
    monkeypatch.setattr(nltk.data, "path", [str(tmp_path / "two")])
    assert find_wordnet() == second.resolve()
    monkeypatch.setenv("NLTK_DATA", f"{tmp_path / 'nowhere'}:{tmp_path / 'one'}")
    assert find_wordnet() == first.resolve()
    assert meteor(["auto"], ["car"]) > 0
    # What an argument names is not replaced by another one.
    assert find_wordnet(tmp_path / "nowhere") is None


def test_without_wordnet_the_error_says_where_it_was_looked_for(tmp_path, monkeypatch):
    monkeypatch.setenv("NLTK_DATA", str(tmp_path / "mine"))
    with pytest.raises(SettingsError) as error:
        meteor(["a"], ["a"])
    for word in (tmp_path / "mine", tmp_path / "nowhere", "python -m nltk.downloader wordnet", "NLTK_DATA"):
        assert str(word) in str(error.value)
    with pytest.raises(SettingsError, match="elsewhere"):
        meteor(["a"], ["a"], wordnet=tmp_path / "elsewhere")


@pytest.mark.parametrize("form", ["unpacked", "packed"])
def test_a_damaged_wordnet_is_named(tmp_path, form):
    lies = getattr(small_wordnet, form)(tmp_path)
    if lies.is_dir():
        (lies / "data.noun").unlink()
    else:
        lies.write_bytes(lies.read_bytes()[:-40])
    assert find_wordnet(tmp_path) is None
    with pytest.raises(SettingsError, match=rf"{lies} \(damaged or incomplete\)"):
        meteor(["a"], ["a"], wordnet=tmp_path)


def test_what_nltk_cannot_or_will_not_read_is_said(tmp_path):
    lies = small_wordnet.unpacked(tmp_path)
    for wrong in ("no such form\n", "07\tnoun.artifact\t1\n"):
        (lies / "lexnames").write_text(wrong)
        with pytest.raises(SettingsError, match=rf"{lies}' cannot be read(.|\n)*nltk.downloader"):
            meteor(["a"], ["a"], wordnet=tmp_path)
    (lies / "lexnames").write_text(small_wordnet.FILES["lexnames"])
    assert meteor(["auto"], ["car"], wordnet=tmp_path) > 0
    metrics._read_wordnet.cache_clear()
    (lies / "lexnames").chmod(0o666)  # what others may write, nltk does not trust (since 3.10)
    with pytest.raises(SettingsError, match=r"cannot be read(.|\n)*chmod go-w"):
        meteor(["auto"], ["car"], wordnet=tmp_path)


def test_the_warning_before_training(tmp_path, monkeypatch):
    monkeypatch.setenv("NLTK_DATA", str(tmp_path))
    monkeypatch.setattr("nltk.data.path", [str(tmp_path)])  # with an empty list, nltk adds ~/nltk_data
    assert "nltk.downloader wordnet" in get_meteor_unavailable_warning()
    with pytest.raises(SettingsError, match="METEOR needs WordNet"):
        get_meteor_unavailable_warning(tmp_path)
    small_wordnet.unpacked(tmp_path)
    assert get_meteor_unavailable_warning() is None


@pytest.fixture
def index(tmp_path, monkeypatch):
    """Return the index of a mirror of nltk's data. It is a file, since nltk refuses servers on loopback."""
    archive = small_wordnet.packed(tmp_path / "mirror")
    path = tmp_path / "mirror" / "index.xml"
    path.write_text(
        f'<nltk_data><packages><package id="wordnet" subdir="corpora" url="{archive.as_uri()}" unzip="0" '
        f'size="{archive.stat().st_size}" unzipped_size="{sum(map(len, small_wordnet.FILES.values()))}" '
        f'checksum="{hashlib.md5(archive.read_bytes()).hexdigest()}" '
        f'sha256_checksum="{hashlib.sha256(archive.read_bytes()).hexdigest()}"/></packages></nltk_data>'
    )
    monkeypatch.setenv("NLTK_DOWNLOAD_URL", path.as_uri())
    monkeypatch.setattr("nltk.data.path", [str(tmp_path)])
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    for name in ("RANK", "HF_EVALUATE_OFFLINE"):
        monkeypatch.delenv(name, raising=False)
    return path


def test_wordnet_is_downloaded_once_before_training(index, tmp_path, caplog):
    caplog.set_level("INFO", logger="hf_decentral")
    assert find_wordnet() is None
    assert get_meteor_unavailable_warning() is get_meteor_unavailable_warning() is None
    assert find_wordnet().parent == tmp_path / "corpora" and meteor(["auto"], ["car"]) > 0
    assert caplog.messages == [f"Downloading WordNet for METEOR, once, into {tmp_path}"]


@pytest.mark.parametrize("variable", ["HF_HUB_OFFLINE", "HF_EVALUATE_OFFLINE", "RANK"])
def test_nothing_is_downloaded_offline_or_by_a_further_worker(index, monkeypatch, caplog, variable):
    monkeypatch.setenv(variable, "1")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", variable == "HF_HUB_OFFLINE")
    assert "WordNet was not found" in get_meteor_unavailable_warning()
    assert not caplog.messages


@pytest.mark.parametrize("content", ["<html>Log in", "<nltk_data/>"])
def test_a_failed_download_only_leaves_meteor_out(index, caplog, content):
    index.write_text(content)
    assert "WordNet was not found" in get_meteor_unavailable_warning()
    assert "download of WordNet failed" in caplog.text


def test_a_download_without_an_answer_is_given_up(index, monkeypatch, caplog):
    monkeypatch.setattr(metrics, "_DOWNLOAD_SECONDS", 0.05)
    index.unlink()
    os.mkfifo(index)  # opening it blocks
    assert "WordNet was not found" in get_meteor_unavailable_warning()
    assert "has not finished" in caplog.text
    os.close(os.open(index, os.O_RDWR))  # lets the thread end


class MirrorProxy(BaseHTTPRequestHandler):
    """A proxy that answers from the files of the mirror, and connects to nothing."""

    def do_GET(self):
        content = Path(urlparse(self.path).path).read_bytes()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(content)


def test_the_advice_works_behind_a_proxy(index, monkeypatch):
    index.write_text(index.read_text().replace("file://", "http://mirror.invalid"))
    monkeypatch.setenv("NLTK_DOWNLOAD_URL", f"http://mirror.invalid{index}")
    monkeypatch.setattr("nltk.pathsec._resolve_hostname", lambda name: [])  # no query may leave the machine
    for name in ("no_proxy", "NO_PROXY", "NLTK_ALLOW_PROXIED_URLOPEN"):
        monkeypatch.delenv(name, raising=False)
    with HTTPServer(("127.0.0.1", 0), MirrorProxy) as proxy:
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy.server_port}")
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        try:
            warning = get_meteor_unavailable_warning()
            advised = re.search(r"`(\w+)=(\w+) python -m nltk.downloader wordnet` if you trust", warning)
            monkeypatch.setenv(*advised.groups())
            assert get_meteor_unavailable_warning() is None
        finally:
            proxy.shutdown()

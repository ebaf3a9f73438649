"""A run keeps its dataset's commit, against a stand-in for the Hub on loopback."""

import hashlib
import json
import os
import re
import shutil
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest.mock import patch
from urllib.parse import urlsplit

import datasets
import pytest
from accelerate.state import AcceleratorState, GradientState

from hf_decentral.errors import DataError, LaunchError, SettingsError
from hf_decentral.tools.experiments import launchers, preflight, slurm
from hf_decentral.tools.experiments.revisions import REVISIONS
from hf_decentral.tools.experiments.translation_languages import find_direction
from hf_decentral.tools.text import load_pairs, load_text
from hf_decentral.tools.text.hub import load_splits
from tests.cli.reproduce_command import commands, in_empty_folder, reproduce  # noqa: F401
from tests.scripts import launches, translation_runs
from tests.tools.experiments.saved_states import make_state, save

NAME = "someone/words"
FIRST, SECOND, THIRD = "a" * 40, "b" * 40, "c" * 40


def make_files(word):
    rows = [{"text": f"{word} {k} " * 20, "en": f"{word} {k}", "de": f"Wort {k}"} for k in range(100)]
    return {"README.md": b"# Words\n", "train.jsonl": "\n".join(map(json.dumps, rows)).encode()}


class Handler(BaseHTTPRequestHandler):
    def answer(self, status, body=b"", **headers):
        self.send_response(status)
        for name, value in {"Content_Length": len(body), **headers}.items():
            self.send_header(name.replace("_", "-"), str(value))
        self.end_headers()
        self.wfile.write(body * (self.command != "HEAD"))

    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        kind, revision, file = [*urlsplit(self.path).path.partition(NAME)[2].split("/", 3)[1:], "", "", ""][
            :3
        ]
        commit = list(self.server.commits)[-1] if revision in ("", "main") else revision
        files = self.server.commits.get(commit)
        if files is None:
            self.answer(404, X_Error_Code="RevisionNotFound")
        elif kind in ("", "revision"):
            self.answer(200, json.dumps({"id": NAME, "sha": commit}).encode())
        elif kind in ("tree", "paths-info") and not file:
            listed = [{"type": "file", "path": path, "size": len(files[path]), "oid": "0"} for path in files]
            self.answer(200, json.dumps(listed).encode())
        elif kind == "resolve" and file in files:
            self.answer(200, files[file], X_Repo_Commit=commit, ETag=hashlib.sha1(files[file]).hexdigest())
        else:
            self.answer(404, X_Error_Code="EntryNotFound", X_Repo_Commit=commit)

    def do_HEAD(self):
        self.do_GET()

    def do_POST(self):
        self.do_GET()

    def log_message(self, *args):
        """Keep requests out of the test's output."""


def set_offline(monkeypatch, is_offline):
    for module in ("huggingface_hub.constants", "datasets.config"):
        monkeypatch.setattr(f"{module}.HF_HUB_OFFLINE", is_offline)


@pytest.fixture
def commits(in_empty_folder, tmp_path, monkeypatch):  # noqa: F811
    """Yield the dataset's files by commit, the latest last."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.commits = {FIRST: make_files("first")}
        url = f"http://127.0.0.1:{server.server_port}"
        set_offline(monkeypatch, False)
        for name, value in {
            "huggingface_hub.constants.ENDPOINT": url,
            "huggingface_hub.constants.HF_HUB_CACHE": str(tmp_path / "hub"),
            "huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY": True,
            "huggingface_hub.constants.HUGGINGFACE_CO_URL_TEMPLATE": url
            + "/{repo_id}/resolve/{revision}/{filename}",
            "datasets.config.HF_ENDPOINT": url,
            "datasets.config.HF_DATASETS_CACHE": tmp_path / "datasets",
            "datasets.config.DOWNLOADED_DATASETS_PATH": tmp_path / "downloads",
            "datasets.config.HF_UPDATE_DOWNLOAD_COUNTS": False,
            "datasets.config.USE_PARQUET_EXPORT": False,
        }.items():
            monkeypatch.setattr(name, value)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.commits
        server.shutdown()


def train(script, *flags):
    try:
        launches.script(script).main([*flags, "--output_dir=out", "--cache_dir=cache"])
    finally:
        AcceleratorState._reset_state(reset_partial_state=True)
        GradientState._reset_state()
    return json.loads(Path("out/summary.json").read_text())["settings"]["dataset_revision"]


def list_copies():
    return {*Path("datasets").rglob("*.arrow"), *Path("cache").rglob("*.bin")}


def test_resumed_pretraining_copies_and_tokenizes_nothing_after_a_new_commit(commits, caplog):
    flags = ("pretrain_gpt2", *launches.SMALL, f"--dataset={NAME}", "--save_every=1")
    assert train(*flags, "--max_steps=1") == FIRST
    copies = list_copies()
    commits[SECOND] = commits[FIRST]
    assert train(*flags, "--max_steps=2", "--resume") == FIRST
    assert copies and list_copies() == copies
    assert train(*flags, "--max_steps=3", "--resume", f"--dataset_revision={SECOND}") == SECOND
    assert list_copies() > copies and caplog.text.count(f"the run began with {FIRST}") == 1


def test_resumed_translation_copies_and_tokenizes_nothing_after_a_new_commit(commits):
    flags = ("finetune_translation", *translation_runs.SMALL, f"--dataset_name={NAME}")
    flags += ("--save_strategy=steps", "--save_steps=1")
    assert train(*flags, "--max_steps=1") == FIRST
    copies = list_copies()
    commits[SECOND] = commits[FIRST]
    assert train(*flags, "--max_steps=2", "--resume_from_checkpoint=True") == FIRST
    assert copies and list_copies() == copies


def test_without_the_hub_a_commit_is_not_replaced_by_the_latest_copy(commits, monkeypatch):
    first = load_splits(NAME, revision=FIRST)["train"]
    commits[SECOND] = make_files("second")
    assert load_splits(NAME, revision="main")["train"][0]["en"] == "second 0"
    with pytest.raises(DataError, match="revision 'v9' .* not found"):
        load_splits(NAME, revision="v9")
    set_offline(monkeypatch, True)
    cached = load_splits(NAME, revision=FIRST)["train"]
    assert cached[0]["en"] == "first 0" and cached._fingerprint == first._fingerprint
    with pytest.raises(DataError, match=f"Expected the commit {THIRD}"):
        load_splits(NAME, revision=THIRD)
    with pytest.raises(DataError, match="40 digits"):
        load_splits(NAME, revision="main")


def delete_download():
    for folder in ("hub", "datasets"):
        shutil.rmtree(folder)


def read_tokens(tokenizer="bpe:300", cache_dir="cache", dataset=NAME, **flags):
    data = load_text(dataset, tokenizer, cache_dir=cache_dir, **flags)
    return data.packed.train.tobytes(), data.packed.valid.tobytes(), data.tokenizer("first 7")["input_ids"]


@pytest.mark.parametrize("paper_protocol", [False, True])
def test_the_tokens_suffice_without_the_download_and_on_another_disk(commits, monkeypatch, paper_protocol):
    load_text(None, "bpe:300").tokenizer.save_pretrained("vocabulary")
    flags = {"tokenizer": "vocabulary" if paper_protocol else "bpe:300", "paper_protocol": paper_protocol}
    prepared = read_tokens(**flags)
    documents = list(load_text(NAME, cache_dir="cache", **flags).corpus.iter_valid_documents(0.05))
    assert len(documents) == 5
    delete_download()
    assert read_tokens(**flags) == prepared and not list(Path().glob("datasets/**/*.arrow"))

    shutil.copytree("cache/tokens", "other disk/tokens")
    for folder in ("cache", "vocabulary"):
        shutil.rmtree(folder)
    set_offline(monkeypatch, True)
    for revision in (FIRST, None):
        assert read_tokens(cache_dir="other disk", revision=revision, **flags) == prepared


def test_recorded_tokens_serve_no_other_data(commits, monkeypatch):
    for name, size in (("vocabulary", 300), ("changed", 310)):
        load_text(None, f"bpe:{size}").tokenizer.save_pretrained(name)
    first = read_tokens("vocabulary")
    commits[SECOND] = make_files("second")
    second = read_tokens("vocabulary")
    assert second != first == read_tokens("vocabulary", revision=FIRST)
    delete_download()
    set_offline(monkeypatch, True)
    assert read_tokens("vocabulary") == second
    for other in (
        {"revision": THIRD},
        {"revision": "main"},
        {"dataset": f"{NAME}:other"},
        {"text_column": "de"},
        {"validation_fraction": 0.1},
        {"paper_protocol": True},
        {"tokenizer": "changed"},
    ):
        with pytest.raises(DataError, match=NAME):
            read_tokens(**{"tokenizer": "vocabulary", **other})
    shutil.copytree("changed", "vocabulary", dirs_exist_ok=True)
    with pytest.raises(DataError, match=NAME):
        read_tokens("vocabulary")


def test_tokens_of_an_earlier_release_gain_their_record_and_are_not_made_again(commits, monkeypatch):
    prepared = read_tokens()
    shutil.rmtree(next(Path("cache/tokens").glob("*/source-*/")))
    (file,) = Path("cache/tokens").glob("*/train.bin")
    written = file.stat().st_mtime_ns
    set_offline(monkeypatch, True)
    assert read_tokens() == prepared and file.stat().st_mtime_ns == written
    delete_download()
    assert read_tokens(revision=FIRST) == prepared


def test_a_dry_run_says_what_may_be_deleted_and_then_counts_only_the_tokens(commits, monkeypatch):
    monkeypatch.setattr("hf_decentral.tools.experiments.data_space._TEXT_BYTES", {NAME: 39.8e9})
    command = f"gpt2 --size paper --data {NAME} --dry-run -- --tokenizer bpe:300 --cache_dir cache"
    assert "would fail" not in reproduce(command)  # the Hub has it
    deletion = re.search("To free 63.7 GB, delete '(.*)' and '(.*)'", reproduce(command))
    read_tokens(validation_fraction=0.0005, paper_protocol=True)
    assert deletion[0] in reproduce(command)
    for folder in deletion.groups():
        shutil.rmtree(folder)
    assert not [*Path().rglob("*.arrow"), *Path().rglob("train.jsonl")]
    assert "Data: about 18.1 GB" in (output := reproduce(command)) and "To free" not in output


@pytest.fixture
def submitted(monkeypatch):
    """Yield the commands for Slurm. The preflight runs in this process, which knows the Hub's stand-in."""

    def run_preflight(script, runs, log):
        try:
            preflight.main(Path(script), runs)
        except SystemExit as error:
            raise LaunchError(str(error), "expected it to finish", "fix the cause") from error

    found = []
    monkeypatch.setattr(sys, "argv", [])
    monkeypatch.setattr(launchers, "run_preflight", run_preflight)
    monkeypatch.setattr(slurm, "run_slurm_command", lambda *command: found.append(command) or "1")
    with patch.dict(os.environ):
        os.environ.pop("HF_HUB_OFFLINE", None)
        yield found
    AcceleratorState._reset_state(reset_partial_state=True)


@pytest.mark.parametrize(
    "flags", ["gpt2 -- --tokenizer bpe:300", "translation -- --vocabulary_size 300 --warmup_steps 2"]
)
def test_the_login_node_only_downloads_and_an_offline_job_tokenizes(commits, submitted, monkeypatch, flags):
    task, script_flags = flags.split(" -- ")
    script_flags += " --cache_dir cache"
    reproduce(f"{task} --submit --data {NAME} --variants aer --output-dir out -- {script_flags}")
    assert len(submitted) == 2 and list(Path("datasets").rglob("*.arrow"))
    assert not Path("cache").exists() and not Path("datasets/hf_decentral_pairs").exists()

    set_offline(monkeypatch, True)
    os.environ["SLURM_JOB_ID"] = "1"
    output = reproduce(submitted[0][-1].removeprefix("--wrap=hf-decentral reproduce "))
    assert "reads only its cache" in output and os.environ["HF_HUB_OFFLINE"] == "1"
    assert "data is prepared" in output and list(Path("cache/tokenizers").iterdir())


def test_a_login_node_without_the_hub_still_submits(commits, submitted, monkeypatch):
    set_offline(monkeypatch, True)
    output = reproduce(f"gpt2 --submit --data {NAME} --variants aer --output-dir out")
    assert "download failed here" in output and "cannot be loaded" in output and len(submitted) == 2


def test_local_data_has_no_revision():
    datasets.Dataset.from_dict({"text": ["a"]}).save_to_disk("saved")
    with pytest.raises(SettingsError, match="for local data"):
        load_text("saved", revision=FIRST)
    with pytest.raises(SettingsError, match="for local data"):
        load_pairs("en", "de", revision=FIRST)


def list_revisions(flags):
    return [word.partition("=")[2] for run in commands(flags) for word in run if "dataset_revision" in word]


@pytest.mark.processes
def test_all_runs_of_an_experiment_read_the_commit_of_its_start(commits):
    same = f"gpt2 --size paper --data {NAME} --output-dir out"
    assert f"one commit of {NAME}" in reproduce(f"{same} --dry-run") and not Path("out").exists()
    assert FIRST in reproduce(same).splitlines()[1]
    commits[SECOND] = commits[FIRST]
    assert list_revisions(f"{same} --seeds 2") == [FIRST] * 4
    assert list_revisions(f"{same} -- --dataset_revision {SECOND}") == [SECOND] * 2
    assert "revision" not in Path("out/aer/job.json").read_text()
    for damaged in ("{", json.dumps({NAME: "main"})):
        Path("out", REVISIONS).write_text(damaged)
        with pytest.raises(DataError, match=REVISIONS):
            commands(same)

    shutil.rmtree("out")  # now a run of an earlier release, whose commit is unknown
    _, state = make_state(size="paper", data=NAME, hosts=2)
    state.prepare_folder(overwrite=False)
    save(5)
    assert "--resume" in reproduce(f"{same} --variants aer --hosts 2") and not Path("out", REVISIONS).exists()


def test_a_csv_on_the_hub_gives_its_languages_and_its_cells_as_written(commits, monkeypatch):
    commits[FIRST] = {"README.md": b"# Words\n", "train.csv": b"French,English\nAucun,None\n007,Bond\n"}
    for is_offline in (False, True):
        set_offline(monkeypatch, is_offline)
        found = find_direction({"dataset_name": NAME, "dataset_revision": FIRST}, may_download=True)
        pairs = load_pairs(found.source_lang, found.target_lang, dataset_name=NAME, revision=FIRST)
        assert pairs["train"][:] == {"source": ["None", "Bond"], "target": ["Aucun", "007"]}

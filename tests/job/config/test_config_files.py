"""Recipes, launch files, clusters and prices accept the same spellings and have the same limits."""

from __future__ import annotations

import json
import sys
from dataclasses import dataclass

import pytest
import yaml

from hf_decentral.errors import SettingsError
from hf_decentral.job.config.launch_file import read_launch_file
from hf_decentral.job.planner import measured, prices
from hf_decentral.job.planner.cluster import Cluster
from hf_decentral.tools.experiments import recipe
from hf_decentral.utils import files


@dataclass
class Flags:
    recipe: str | None = None
    lr: float = 1.0
    name: str = ""


CLUSTER = measured.ClusterProfile(
    2, Cluster("0.2", link="1gbit", latency=1e-5), measured.ModelWorkload(1e6), "größer"
)
VALUES = {"lr": 1e-5, "name": "größer"}


def read_recipe(path):
    flags = recipe.parse_flags_and_recipe(Flags, ["--recipe", str(path)])
    return {"lr": flags.lr, "name": flags.name}


# The reader, a file's content, and what the reader makes of it.
READERS = {
    "recipe": (read_recipe, VALUES, VALUES),
    "launch": (lambda path: read_launch_file(path, "--config_file"), VALUES, VALUES),
    "cluster": (
        measured.read_cluster_file,
        json.loads(json.dumps(measured.serialize_cluster(CLUSTER))),
        CLUSTER,
    ),
    "prices": (prices.read_steps_to_loss_ratios, {"gossip": 1.1}, {"gossip": 1.1}),
}


@pytest.mark.parametrize("kind", READERS)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_encodings_and_syntaxes_give_the_same_values(tmp_path, kind, encoding):
    read, content, expected = READERS[kind]
    for text in (
        json.dumps(content, indent="\t", ensure_ascii=False),
        yaml.safe_dump(content, allow_unicode=True),
    ):
        (tmp_path / "file").write_bytes(text.replace("\n", "\r\n").encode(encoding))
        assert read(tmp_path / "file") == expected


ALIASES = "a0: &a0 [x]\n" + "".join(f"a{k + 1}: &a{k + 1} [{f'*a{k}, ' * 100}]\n" for k in range(5))
UNUSABLE = {
    "deep YAML": ("lr:\n" + "- " * 1000, "nested too deeply"),
    "deep JSON": ('{"lr":\n' + "[\n" * 100_000, "nested too deeply"),
    "circular alias": ("lr: &a [*a]", "limit of 500,000 values"),
    "multiplying aliases": (ALIASES, "limit of 500,000 values"),
    "large": ("#" * ((1 << 20) + 1), "limit of 1 MiB"),
    "large YAML": ("lr:\n" + "- 1\n" * 70_000, "limit of 256 KiB"),
    "Latin-1": ("name: größer", "not UTF-8"),
    "empty": ("# nothing", "it is empty"),
    "repeated key": ("lr: 1\nlr: 2", 'duplicate key "lr" at line 2'),
    "repeated key in JSON": ('{"lr": 1,\n"lr": 2}', 'duplicate key "lr" at line 2'),
    "wrong tag": ("lr: !!bool maybe", "no valid YAML.*maybe"),
    "syntax": ("a: 1\nb: c: d", "no valid YAML.*line 2"),
}


@pytest.mark.parametrize("kind", READERS)
@pytest.mark.parametrize("case", UNUSABLE)
def test_unusable_files_are_refused_by_name(tmp_path, monkeypatch, kind, case):
    monkeypatch.setattr(files, "MAX_BYTES", 1 << 20)
    text, message = UNUSABLE[case]
    (tmp_path / "given.yaml").write_bytes(text.encode("latin-1"))
    with pytest.raises(SettingsError, match=rf"given\.yaml.*{message}") as caught:
        READERS[kind][0](tmp_path / "given.yaml")
    assert len(str(caught.value).splitlines()) == 3


def test_stored_flags_may_be_utf16(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", [str(tmp_path / "train.py")])
    (tmp_path / "train.args").write_text("--lr 0.5", encoding="utf-16")
    assert recipe.parse_flags_and_recipe(Flags, []).lr == 0.5


@pytest.mark.parametrize("head", ["", "%YAML 1.1\n---\n"])
def test_exponents_are_numbers_and_speeds_are_text(tmp_path, head):
    (tmp_path / "file").write_text(head + "lr: 6e-4\nbalance: 3:1")
    assert read_launch_file(tmp_path / "file", "--recipe") == {"lr": 0.0006, "balance": "3:1"}


def test_a_launch_file_means_what_it_means_to_accelerate(tmp_path):
    words = ("no", "'no'", "NO", '"NO"', "Yes", "on", "off", "false", "y", "n", "0,1", "null", "29500")
    text = "".join(f"key{index}: {word}\n" for index, word in enumerate(words))
    (tmp_path / "file").write_text(text)
    assert read_launch_file(tmp_path / "file", "--config_file") == yaml.safe_load(text)

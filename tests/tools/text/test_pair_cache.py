"""Pairs and their tokens are prepared once, outside the user's folder."""

import subprocess

import pytest

from hf_decentral.tools.text import load_pairs, tokenize_pairs
from tests.scripts.launches import environment
from tests.tools.text.pair_files import save_pairs
from tests.warm import PYTHON

# A reader that reports each batch that it computes, and then the file that it has mapped.
READER = """
import os, sys
from hf_decentral.tools.text import encoding, load_or_train_joint_bpe, load_pairs, pairs

def report(module, name):
    function = getattr(module, name)
    setattr(module, name, lambda *args, **kwargs: print(name) or function(*args, **kwargs))

report(pairs, "_extract_pairs")
report(encoding, "_tokenize_batch")
print("ready", flush=True)
sys.stdin.read()
train = load_pairs("en", "de", dataset_name=sys.argv[1])["train"]
tokens = encoding.tokenize_pairs(train, load_or_train_joint_bpe(train, 300))
print(len(tokens), os.stat(tokens.cache_files[0]["filename"]).st_ino)
"""


@pytest.mark.processes
def test_one_of_several_processes_prepares_and_all_read_its_file(tmp_path):
    command, pipe = [PYTHON, "-c", READER, save_pairs(tmp_path / "saved")], subprocess.PIPE
    readers = [
        subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment()) for _ in range(3)
    ]
    assert [reader.stdout.readline() for reader in readers] == ["ready\n"] * 3
    for reader in readers:
        reader.stdin.close()
    outputs = []
    for reader in readers:
        with reader:
            outputs.append(reader.stdout.read().splitlines())
    assert sorted(line for lines in outputs for line in lines[:-1]) == ["_extract_pairs", "_tokenize_batch"]
    (result,) = {lines[-1] for lines in outputs}
    assert result.startswith("299 ")


def test_a_dataset_that_is_saved_again_is_read_again(tmp_path, vocabulary):
    for word in ("Taste", "Knopf"):
        train = load_pairs("en", "de", dataset_name=save_pairs(tmp_path, word))["train"]
        labels = tokenize_pairs(train, vocabulary)[0]["labels"]
        assert vocabulary.decode(labels, skip_special_tokens=True) == f"{word} 0."

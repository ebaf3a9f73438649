"""The link that ``reproduce --size quick`` fits to the processor."""

import json
import os
import re
from pathlib import Path

import pytest

from hf_decentral.errors import DataError
from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.tools.experiments import link_fit
from hf_decentral.tools.experiments.reproduce_settings import ReproduceSettings
from hf_decentral.tools.text import load_pairs, load_text
from tests.cli.reproduce_command import commands, in_empty_folder, reproduce  # noqa: F401

NOTE = "will get an emulated link"


@pytest.mark.parametrize(
    ("flags", "is_fitted"),
    [
        ("gpt2 --size quick", True),
        ("translation --size quick", True),
        ("gpt2 --size quick --link none", False),
        ("gpt2 --size quick --link 10mbit", False),
        ("gpt2 --size quick --workers 1", False),
        ("gpt2 --size quick --hosts 2", False),
        ("gpt2", False),
    ],
)
def test_only_a_local_quick_comparison_without_a_given_link_gets_one(flags, is_fitted):
    output = reproduce(f"{flags} --dry-run")
    assert (NOTE in output) == is_fitted
    output = re.sub(".*is not in the cache.*", "", output)  # the model, since the tests are offline
    assert "would fail" not in output and "on the Hub" not in output and "far too small" not in output
    assert not (is_fitted and "no slow network" in output)
    assert not os.listdir()


@pytest.mark.parametrize("content", ["", "[]", '{"link": "fast"}'])
def test_a_damaged_record_of_the_link_is_refused(content):
    Path(link_fit.LINK_FILE).write_text(content)
    with pytest.raises(DataError, match=r"link\.json' cannot be read"):
        reproduce("gpt2 --size quick --output-dir .")


@pytest.mark.parametrize(("hosts", "one_machine"), [(1, ["alone"]), (2, [])])
def test_the_quick_gpt2_run_includes_one_machine_where_it_can(hosts, one_machine):
    experiment = ReproduceSettings("gpt2", size="quick", hosts=hosts).build_experiment()
    assert list(experiment.variants) == ["allreduce", "aer", "allreduce+bf16", *one_machine]


def test_the_quick_run_reads_the_bundled_text_at_most_once():
    recipe = ReproduceSettings("gpt2", size="quick").build_experiment().recipe_values
    tokens = recipe["max_steps"] * recipe["global_batch_size"] * recipe["block_size"]
    assert tokens <= len(load_text(recipe["dataset"], recipe["tokenizer"]).packed.train)


def test_the_user_s_folder_precedes_the_bundled_pairs_of_that_name():
    def count_pairs():
        return load_pairs("en", "de", dataset_name="bundled-en-de").num_rows

    assert count_pairs() == {"train": 6000, "validation": 195, "test": 201}
    Path("bundled-en-de").mkdir()
    Path("bundled-en-de/train.jsonl").write_text('{"en": "a house", "de": "ein Haus"}\n')
    assert count_pairs() == {"train": 1}


@pytest.mark.exhaustive
@pytest.mark.processes
def test_the_link_is_measured_once_and_serves_all_runs_of_the_folder():
    same = "gpt2 --size quick --steps 6 --variants allreduce,aer --output-dir out -- --n_layer 1 --n_embd 16"
    output = reproduce(same)
    link = json.loads(Path("out", link_fit.LINK_FILE).read_text())["link"]
    assert parse_bit_rate(link) and json.loads(Path("out/experiment.json").read_text())["link"] == link
    assert "Timing a few steps" in output and "run 2 of 2: aer" in output
    assert commands(same) == []
    again = reproduce(same)
    assert "Timing a few steps" not in again and "aer is finished already" in again

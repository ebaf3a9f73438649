"""Figure 6: what is timed, and when a published time may stand beside a measured one."""

import io
import json
from types import SimpleNamespace

import pytest
from rich.console import Console

from hf_decentral.errors import SettingsError
from hf_decentral.job.config.launch_file import read_launch_file
from hf_decentral.tools.experiments import paper_steps, step_timing
from hf_decentral.tools.experiments.catalog import find_bundled_file
from hf_decentral.tools.experiments.report import compare_run_folders, load_comparison
from hf_decentral.tools.experiments.reproduce_settings import ReproduceSettings
from hf_decentral.tools.text import (
    TokenBudgetBatchSampler,
    build_transformer,
    get_token_counts,
    load_or_train_joint_bpe,
    load_pairs,
    tokenize_pairs,
)

A40 = {"devices": ["NVIDIA A40"], "workers": 16, "machines": 4}
WORKLOAD = {"time_only": True, "size": "base", "vocabulary_size": 37_120, "max_tokens": 25_000}
SGP = {"topology": "one_peer_exponential", "averaging": "push_sum", "order": "atc"}


def write_run(folder, seconds, **summary):
    """A run of 30 steps whose first ten take ten times as long."""
    lines = [{"step": step, "seconds": (90 + step) * seconds} for step in (10, 20, 30)]
    folder.mkdir()
    (folder / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    about = {"steps": 30, "step_seconds": seconds, "parameters": 63_000_000, "target_lang": "de"}
    (folder / "summary.json").write_text(json.dumps(about | A40 | WORKLOAD | summary))
    return folder


def compare(tmp_path, **shared):
    methods = [({"topology": "allreduce"}, 0.2), (SGP, 0.16), ({"topology": "aer"}, 0.08)]
    methods += [({"topology": "aer", "averaging": "int4"}, 0.05), ({"topology": "aer", "order": "atc"}, 0.1)]
    folders = [write_run(tmp_path / str(k), time, **how | shared) for k, (how, time) in enumerate(methods)]
    comparison, text = load_comparison(folders), io.StringIO()
    comparison.print_tables(Console(file=text, width=100))
    return comparison, text.getvalue()


def test_the_papers_gpus_get_its_times_for_its_methods(tmp_path):
    comparison, text = compare(tmp_path)
    content = json.loads(json.dumps(comparison.as_dict()))
    assert [each["published_milliseconds"] for each in content["methods"]] == [195.5, 99.9, 78.9, None, None]
    assert [each["speedup"] for each in content["methods"]] == pytest.approx([1, 1.25, 2.5, 4, 2])
    assert content["methods"][0]["interval_milliseconds"] == pytest.approx([200, 200])
    marked = [(row["gpu"], row["workers"]) for row in content["paper"]["rows"] if row["has_these_gpus"]]
    assert marked == [("A40", 16)] and len(content["paper"]["rows"]) == 9
    assert "published ms" in text and "25 Gbit/s Ethernet; your network may differ" in text
    comparison.plot(tmp_path / "times.png")
    assert (tmp_path / "times.png").stat().st_size


@pytest.mark.parametrize(
    ("other", "note"),
    [
        ({"devices": ["CPU"]}, "No row of the paper has this hardware"),
        ({"devices": ["NVIDIA RTX A4000"]}, "No row of the paper has this hardware"),
        ({"devices": ["NVIDIA A100-SXM4-40GB MIG 3g.20gb"]}, "No row of the paper has this hardware"),
        ({"devices": ["NVIDIA A100-SXM4-40GB", "NVIDIA A40"]}, "No row of the paper has this hardware"),
        ({"machines": 2}, "No row of the paper has this hardware"),
        ({"max_tokens": 4000}, "--max_tokens is 4000, not 25000"),
        ({"size": "big"}, "--size is big, not base"),
    ],
)
def test_other_hardware_or_work_gets_no_published_time_beside_it(tmp_path, other, note):
    comparison, text = compare(tmp_path, **other)
    assert not any(each["published_milliseconds"] for each in comparison.as_dict()["methods"])
    assert note in text and "published ms" not in text
    assert all(f"{time:.1f}" in text for row in paper_steps.FIGURE_6.values() for time in row.milliseconds)


def test_names_in_brackets_are_not_read_as_markup(tmp_path):
    folder, text = write_run(tmp_path / "[mine]", 0.1, topology="ring", devices=["[red]"]), io.StringIO()
    load_comparison([folder]).print_tables(Console(file=text, width=100))
    assert "[mine]" in text.getvalue() and "([red])" in text.getvalue()


def test_the_json_keeps_the_released_labels(tmp_path):
    folder = write_run(tmp_path / "hook", 0.1, topology="allreduce", averaging="bf16")
    content = compare_run_folders([("DDP bf16 hook", [folder])]).as_dict()
    assert content["methods"][0]["label"] == "DDP bf16 hook"


def test_gpus_are_found_by_the_names_that_cuda_gives_them():
    assert paper_steps.find_row(["Tesla T4"], 64, 8).milliseconds == (167.3, 235.5, 123.1, 122.2)
    assert paper_steps.find_row(["NVIDIA A100-SXM4-40GB"], 8, 2).milliseconds == (73.0, 69.4, 63.4, 61.7)


def test_the_size_times_the_figures_methods_with_the_papers_recipe():
    experiment = ReproduceSettings("translation", size="times", hosts=4).build_experiment()
    assert (experiment.workers, list(experiment.variants)) == (16, list(paper_steps.METHODS))
    recipe = dict(experiment.recipe_values)
    paper = read_launch_file(find_bundled_file("scripts", "recipes/transformer_base_paper.yaml"), "--recipe")
    assert recipe.items() >= WORKLOAD.items()
    assert recipe.pop("allreduce").items() <= paper["allreduce"].items()
    differing = {name for name in recipe if recipe[name] != paper.get(name)}
    assert differing == {"time_only", "max_steps", "learning_rate", "warmup_steps", "report_to"}


def test_a_few_pairs_give_the_full_vocabulary_and_a_run_without_epochs(tmp_path):
    pairs = load_pairs("en", "de", limit=40)["train"]
    tokenizer = load_or_train_joint_bpe(pairs, 2000, str(tmp_path))
    model, encoded = build_transformer("tiny", tokenizer), tokenize_pairs(pairs, tokenizer)
    args = SimpleNamespace(model=None, vocabulary_size=2000, max_steps=30, max_tokens=1000)
    repeated = step_timing.enlarge_workload(model, encoded, args)
    assert len(tokenizer) < 2000 == len(model.lm_head.weight)
    assert model.lm_head.weight is model.get_encoder().embed_tokens.weight
    assert repeated[len(encoded) + 3] == encoded[3]
    assert len(TokenBudgetBatchSampler(get_token_counts(repeated), 500, worker=0, workers=2, seed=0)) > 30


@pytest.mark.parametrize(("steps", "words"), [(-1, "-1"), (0, "no steps"), (1, "2 or more")])
def test_a_run_with_no_step_after_its_warm_up_is_refused(steps, words):
    with pytest.raises(SettingsError, match=words):
        step_timing.adjust_settings(SimpleNamespace(eval_only=False, max_steps=steps))


def test_steps_on_one_machine_get_no_speedup(tmp_path):
    comparison, text = compare(tmp_path, machines=1)
    assert not any(each["speedup"] for each in comparison.as_dict()["methods"])
    assert "the workers shared one machine" in text

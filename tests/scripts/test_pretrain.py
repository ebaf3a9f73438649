"""The pretraining script under the stock launchers, on this machine's CPUs."""

from __future__ import annotations

import json
import math
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from transformers import AutoTokenizer, GPT2LMHeadModel

from hf_decentral.job.config.settings import SettingsKwargs
from hf_decentral.tools.experiments.recipe import parse_flags_and_recipe
from hf_decentral.tools.text import load_text
from tests.scripts.launches import (
    CONFIGS,
    ROOT,
    accelerate,
    lines,
    run,
    script,
    torchrun,
    write_config,
    write_cpu_config,
    write_sharded_config,
)
from tests.warm import PYTHON

pytestmark = pytest.mark.timeout(180)

LINE = {
    "step", "tokens", "seconds", "train_loss_worker", "train_loss", "learning_rate", "tokens_per_second",
    "consensus_distance", "sent_bytes", "waited_seconds",
}  # fmt: skip
SUMMARY = {
    "topology", "optim", "workers", "steps", "tokens", "val_loss", "step_seconds", "consensus_distance",
    "sent_bytes",
}  # fmt: skip


def weights(folder: Path) -> dict[str, torch.Tensor]:
    return GPT2LMHeadModel.from_pretrained(folder / "model").state_dict()


def check(output: Path, summary: dict[str, Any], workers: int, steps: int) -> None:
    assert summary.keys() >= SUMMARY
    assert 0 < summary["seconds_to_baseline_loss"] <= summary["seconds"]  # it has no baseline but itself
    text = output.with_suffix(".log").read_text()
    assert "left" in text and f"hf-decentral report {output}" in text.splitlines()[-1]
    assert (summary["workers"], summary["steps"]) == (workers, steps)
    assert summary["tokens"] == workers * steps * 2 * 16
    assert math.isfinite(summary["val_loss"]) and summary["val_loss"] < math.log(300) + 0.5
    written = lines(output)
    assert [line["step"] for line in written] == list(range(1, steps + 1))
    assert all(line.keys() >= LINE for line in written)
    model, tokenizer = weights(output), AutoTokenizer.from_pretrained(output / "model")
    assert len(tokenizer) == model["transformer.wte.weight"].shape[0] == 300


@pytest.mark.ci_cells("decentralized_aer*")
@pytest.mark.processes
@pytest.mark.parametrize(
    ("config", "topology", "workers"),
    [
        ("decentralized_aer.yaml", "aer", 4),
        ("decentralized_aer.yaml", "complete", 4),
        ("allreduce.yaml", "allreduce", 4),
    ],
)
def test_each_launch_file_that_can_run_here(tmp_path: Path, config: str, topology: str, workers: int) -> None:
    file = CONFIGS / config
    if topology == "complete":  # no shipped file has it
        file = write_config(tmp_path / "complete.yaml", config, {"topology": topology})
    summary = run(accelerate(file), tmp_path / "out", "--max_steps=4")
    check(tmp_path / "out", summary, workers, 4)
    assert summary["topology"] == topology
    assert summary["optim"] == ("adamw" if topology == "allreduce" else "accumadamw")
    assert summary["sent_bytes"] > 0
    assert (summary["consensus_distance"] > 0) == (topology != "allreduce")


@pytest.mark.parametrize("path", sorted(CONFIGS.glob("*.yaml")), ids=lambda path: path.name)
def test_launch_files_are_ones_that_accelerate_accepts(path: Path) -> None:
    from accelerate.commands.config.config_args import load_config_from_file

    config = load_config_from_file(str(path))
    assert config.num_processes % config.num_machines == 0
    # Anything but MULTI_GPU starts a single process on a machine without GPU, and says nothing.
    sharded = {"auto_fsdp": "FSDP", "auto_deepspeed": "DEEPSPEED"}
    kind = sharded.get(path.stem, "MULTI_GPU")
    assert config.distributed_type == kind and not config.use_cpu


@pytest.mark.parametrize(
    "path", sorted((ROOT / "scripts" / "recipes").glob("gpt2_*.yaml")), ids=lambda p: p.name
)
def test_recipes_hold_flags_only(path: Path) -> None:
    settings = parse_flags_and_recipe(script().Settings, ["--recipe", str(path), "--max_steps", "7"])
    given = yaml.safe_load(path.read_text())
    given.pop("allreduce", None)
    assert settings.max_steps == 7
    for name, value in given.items():
        assert name == "max_steps" or getattr(settings, name) == value
        assert type(getattr(settings, name)) is type(value)


@pytest.mark.parametrize(("flags", "last"), [([], 2e-4), (["--lr=1e-4"], 2e-5), (["--min_lr=0"], 0)])
def test_the_tuned_recipe_decays_whatever_learning_rate_is_given(flags, last):
    recipe = f"--recipe={ROOT / 'scripts/recipes/gpt2_tiny_tuned.yaml'}"
    settings = parse_flags_and_recipe(script().Settings, [recipe, "--topology=allreduce", *flags])
    assert settings.min_lr == pytest.approx(last)


def test_every_setting_of_the_plugin_is_a_flag() -> None:
    flags = {field.name.removeprefix("decentral_") for field in fields(script().Settings)}
    assert flags >= set(SettingsKwargs.__annotations__) >= {"algorithm", "join_timeout"}


@pytest.mark.processes
def test_the_paper_s_form_of_the_model_and_the_same_weights_under_either_launcher(tmp_path: Path) -> None:
    form = ("--bias=false", "--vocab_size=320", "--gradient_accumulation_steps=2", "--mixed_precision=bf16")
    how = (*form, "--max_steps=3", "--seed=3", "--dropout=0.1", "--horizon=steps", "--topology=complete")
    how = (*how, "--average_every=2")
    launched = run(accelerate(write_cpu_config(tmp_path)), tmp_path / "a", *how, "--report_to=tensorboard")
    assert (launched["workers"], launched["topology"]) == (2, "complete")
    assert launched["tokens"] == 2 * 3 * 2 * 2 * 16
    assert list((tmp_path / "a").glob("**/events*"))
    first, second, third = lines(tmp_path / "a")
    assert second["consensus_distance"] < 1e-3 * third["consensus_distance"]
    exchange = first["sent_bytes"]  # before the first step; the next is sent after the log line
    assert second["sent_bytes"] == pytest.approx(4 * exchange, rel=0.05)  # two more, and the mean
    model = weights(tmp_path / "a")
    assert model["transformer.wte.weight"].shape == (320, 16)
    assert all((value == 0).all() for name, value in model.items() if name.endswith(".bias"))

    same_batch = [flag.replace("gradient_accumulation_steps=2", "global_batch_size=8") for flag in how]
    assert run(torchrun(2), tmp_path / "b", *same_batch)["identity"] == launched["identity"]
    again = weights(tmp_path / "b")
    assert all(torch.equal(model[name], again[name]) for name in model)


@pytest.mark.processes
def test_diloco_sends_once_a_period_and_lowers_the_loss(tmp_path: Path) -> None:
    output = tmp_path / "out"
    summary = run(torchrun(2), output, "--algorithm=diloco", "--period=4", "--max_steps=12", "--lr=0.01")
    assert (summary["topology"], summary["averaging"]) == ("every(4, complete)", "diloco")
    assert summary["optim"] == "adamw" and summary["val_loss"] < math.log(300) - 0.2
    assert len({line["sent_bytes"] for line in lines(output)[:11]}) == 3  # before, and after two rounds


@pytest.mark.processes
def test_one_plain_process(tmp_path: Path) -> None:
    text = tmp_path / "mine.jsonl"
    text.write_text("".join(json.dumps({"body": f"line {k} " * 9}) + "\n" for k in range(300)))
    output = tmp_path / "out"
    arguments = (f"--dataset={text}", "--text_column=body", "--max_steps=4", "--streaming")
    summary = run([PYTHON], output, *arguments)
    assert (summary["workers"], summary["sent_bytes"], summary["consensus_distance"]) == (1, 0, 0.0)
    assert summary["settings"]["dataset"] == str(text)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_workers_that_share_their_model_among_processes(tmp_path: Path):
    """The launch file, on one machine: 2 workers of 2 processes, in bf16, that average in 4 bits."""
    output = tmp_path / "run"
    here = [
        "--num_machines=1", "--num_processes=4", "--main_process_ip=127.0.0.1", "--main_process_port=0",
    ]  # fmt: skip
    launcher = [*accelerate(write_sharded_config(tmp_path)), *here, str(ROOT / "tests" / "sharding.py")]
    summary = run(launcher, output, "--max_steps=4", "--save_every=4", "--topology=ring", "--hosts=2")
    assert (summary["workers"], summary["averaging"], summary["steps"]) == (2, "int4", 4)
    assert summary["tokens"] == 4 * 4 * 2 * 16 and summary["consensus_distance"] > 0
    assert summary["val_loss"] < math.log(300) + 0.5
    assert weights(output)["transformer.wte.weight"].shape == (300, 16)
    (checkpoint,) = (output / "checkpoints").iterdir()
    assert len(list(checkpoint.glob("decentral_worker_*.pt"))) == 4


@pytest.mark.processes
def test_a_global_batch_that_the_workers_do_not_divide_gives_the_same_update(tmp_path: Path) -> None:
    flags = ("--global_batch_size=7", "--max_steps=2", "--topology=allreduce", "--optim=sgd", "--lr=1")
    uneven = run(torchrun(2), tmp_path / "uneven", *flags)
    whole = run([PYTHON], tmp_path / "whole", *flags, "--batch_size=7")
    assert uneven["tokens"] == whole["tokens"] == 2 * 7 * 16
    torch.testing.assert_close(weights(tmp_path / "uneven"), weights(tmp_path / "whole"))


@pytest.mark.processes
def test_under_a_time_limit_the_last_validation_is_of_the_saved_model(tmp_path):
    """The shared model of streamed gossip lags, and only a run that knows its last step lets it catch up."""
    flags = [
        "--topology=complete",
        "--averaging=stream(40, 2)",
        "--hosts=1,1",
        "--lr=0.02",
        "--max_seconds=0.5",
    ]
    summary = run(torchrun(2), tmp_path / "run", *flags)
    model = GPT2LMHeadModel.from_pretrained(tmp_path / "run" / "model")
    contexts = torch.cat(load_text(None, "bpe:300").make_validation_batches(16, 16, limit=16))
    assert model(contexts, labels=contexts).loss.item() == pytest.approx(summary["val_loss"], abs=1e-4)

"""The benchmark of whole jobs: its model, its link, its figures, and the flags that it refuses."""

import importlib
import json
import runpy
import subprocess
import sys

import pytest
import torch

from hf_decentral.errors import SettingsError
from tests.launch.rig import needs_namespaces, needs_sshd
from tests.scripts.launches import ROOT


@pytest.fixture
def benchmark(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    return importlib.import_module("benchmark_job")


def parse(benchmark, monkeypatch, flags):
    monkeypatch.setattr(sys, "argv", ["benchmark_job.py", *flags.split()])
    return benchmark.parse_options()


def test_the_thin_llama_gets_the_adapter_of_an_8b_model_and_dense_gradients(benchmark, tmp_path):
    peft = pytest.importorskip("peft")
    benchmark.thin_llama.write_model(tmp_path, layers=1)
    model = benchmark.AutoModelForCausalLM.from_pretrained(tmp_path)
    assert type(model).__name__ == "LlamaForCausalLM"
    assert sum(weight.numel() for weight in model.model.layers.parameters()) < 100_000
    config = peft.LoraConfig(r=16, target_modules="all-linear", init_lora_weights=False)
    trained = [weight for weight in peft.get_peft_model(model, config).parameters() if weight.requires_grad]
    assert 32 * sum(weight.numel() for weight in trained) == 41_943_040
    tokens = torch.tensor(benchmark.AutoTokenizer.from_pretrained(tmp_path)(["some", "text"]).input_ids)
    model(tokens, labels=tokens).loss.backward()
    assert all(weight.grad.count_nonzero() > 0.999 * weight.numel() for weight in trained)


@needs_namespaces
@needs_sshd
@pytest.mark.processes
@pytest.mark.parametrize(
    ("flags", "down", "up"),
    [("", 200e6, 20e6), ("--link 50mbit", 50e6, 50e6), ("--uplink 8mbit", 200e6, 8e6)],
)
def test_each_direction_has_its_rate_and_queue_outside_the_sender(benchmark, monkeypatch, flags, down, up):
    options = parse(benchmark, monkeypatch, flags)
    with benchmark.open_pair(options, options.link, 0.0, 0.0, options.uplink, options.queue) as pair:
        for host, rate in enumerate((down, up)):
            command = ["tc", "-json", "qdisc", "show", "dev", f"{pair.hosts._name}p{host}"]
            queue = json.loads(subprocess.check_output(command))[0]["options"]
            assert (8 * queue["rate"], queue["lat"]) == (rate, pytest.approx(250_000, rel=0.01))


@pytest.mark.parametrize(
    ("rival", "steps", "expected"),
    [
        ("auto", 30, range(17, 31)),
        ("gossip", 30, range(19, 31)),
        ("auto", 10, range(8, 11)),
        ("auto", 2, range(2, 3)),
    ],
)
def test_a_step_is_timed_after_the_first_save_and_over_whole_periods(benchmark, rival, steps, expected):
    assert benchmark.choose_timed_steps(benchmark.RIVALS[rival], steps, steps // 2) == expected


def test_figures_are_read_from_the_output_and_drawn_from_stored_files(benchmark, tmp_path, capsys):
    lines = [(20, "Training 5 parameters"), *((end, "{'loss': 1}") for end in (30, 33, 40))]
    output = benchmark.Output([*lines, (41, "{'eval_loss': '2.5', }"), (45, "💾 Model saved")], seconds=50)
    two = benchmark.Result.from_output(output, [9e6, 10e6, 15e6], range(2, 4), is_whole=True)
    released = {"job_seconds": 90, "step_seconds": 9, "command_seconds": 100, "eval_loss": 2}
    paths = [tmp_path / "one.json", tmp_path / "two.json"]
    paths[0].write_text(json.dumps({"sft": {benchmark.ALONE: released}}))
    paths[1].write_text(json.dumps({"sft": {"two": two._asdict(), "slow": benchmark.Result(36)._asdict()}}))
    benchmark.draw(benchmark.read_results(paths), tmp_path / "job.png")
    assert capsys.readouterr().out.splitlines()[1:] == [
        "sft, two: step 5.00 s (1.80 x), 3.0 MB a step, job 25.0 s (3.60 x), "
        "from the command 50.0 s (2.00 x), outside train() 25.0 s (+15.0), validation loss 2.5",
        "sft, slow: step 36.00 s (0.25 x)",
    ]
    assert (tmp_path / "job.png").stat().st_size


@pytest.mark.parametrize(
    "text", ["", "[]", '{"sft": {"two": {}}}', '{"sft": {"two": {"step_seconds": "9"}}}']
)
def test_a_file_of_other_data_is_refused(benchmark, tmp_path, text):
    (path := tmp_path / "other.json").write_text(text)
    with pytest.raises(SettingsError, match=r"other\.json"):
        benchmark.read_results([path])


@needs_namespaces
@needs_sshd
@pytest.mark.parametrize(
    ("flag", "advice"),
    [
        ("--steps=1", "at least 2"),
        ("--losses=0.1", "0.001 for 0.1 %"),
        ("--sleep_scale=0", "above 0"),
        ("--ranks=0", "above 0"),
        ("--plot=a.png --whole", "add `alone`"),
    ],
)
def test_a_bad_flag_is_refused(monkeypatch, capsys, flag, advice):
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    monkeypatch.setattr(sys, "argv", ["benchmark_job.py", *flag.split()])
    with pytest.raises(SystemExit):
        runpy.run_path(f"{ROOT}/benchmarks/benchmark_job.py")["main"]()
    assert advice in capsys.readouterr().err

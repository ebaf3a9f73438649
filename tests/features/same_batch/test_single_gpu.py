"""Under ``same_batch``, what a script for one GPU does before and after ``train()`` works as alone."""

import json
import random
import re
import subprocess
import sys
from types import SimpleNamespace

import pytest
import safetensors.torch
import torch

from hf_decentral.errors import SettingsError
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.launch.settings import add_hash_seed, make_settings_environment
from tests.script_patches.hub import TOKEN, serve_hub
from tests.scripts.launches import accelerate, environment, torchrun
from tests.warm import ALWAYS, PYTHON

DRAWS = """
import json, os, pickle, random, shutil, sys
if turns := sys.modules.get("hf_decentral.features.same_batch.single_gpu.turns"):
    turns.HEAD_START_SECONDS = 1000  # so that a needless wait fails the test
from pathlib import Path
rank = int(os.environ.get("RANK", 0))
drawn = {"random": random.random()}
random.seed(5)
import datasets, numpy as np, torch, transformers as hf
numbers = datasets.Dataset.from_dict({"k": range(40)})
split = numbers.train_test_split(test_size=0.2)
parts = {
    "split": split["train"],
    "shuffle": numbers.shuffle(),
    "stream": numbers.to_iterable_dataset().shuffle(),
    "mix": datasets.interleave_datasets([numbers, numbers], [0.5, 0.5]),
    "torch": torch.utils.data.random_split(numbers, [20, 20])[0],
}
drawn |= {name: [sample["k"] for sample in part] for name, part in parts.items()}
drawn["pandas"] = numbers.to_pandas().sample(20).k.tolist()
drawn["numpy"] = [np.random.rand(), np.random.default_rng().random(), np.random.default_rng().random()]
seen = {"drawn": drawn, "hash": hash("label"), "wandb": os.environ.get("WANDB_MODE")}
Path(f"seen{rank}.json").write_text(json.dumps(seen))
"""
TRAINS = """
data = split.map(lambda s: dict.fromkeys(["input_ids", "labels"], [s["k"], 1, 2]), remove_columns="k")
model = hf.GPT2LMHeadModel(hf.GPT2Config(vocab_size=40, n_positions=8, n_embd=8, n_layer=1, n_head=1))
args = hf.TrainingArguments("out", max_steps=2, save_strategy="no", use_cpu=True, disable_tqdm=True)
trainer = hf.Trainer(model, args, train_dataset=data["train"], eval_dataset=data["test"])
trainer.train()
"""
UPLOADS = f"""
from huggingface_hub import HfApi, create_repo, login, upload_file
if rank:
    login()
    numbers.push_to_hub("user/data")
else:
    os.environ["HF_TOKEN"] = {TOKEN!r}
assert model.generate(torch.tensor([[1]]), max_new_tokens=3, do_sample=True).shape == (1, 4)
trainer.push_to_hub()
model.push_to_hub("model")
model.config.push_to_hub("config")
model.config.save_pretrained("saved", push_to_hub=True)
repo = create_repo("files").repo_id
upload_file(path_or_fileobj=b"1", path_in_repo="one", repo_id=repo, run_as_future=True).result()
HfApi().upload_folder(folder_path="out", repo_id=repo)
"""
# A worker that sleeps forces the order in which unprotected workers do damage.
WRITES = """
import time
os.makedirs("results/new")
time.sleep(0.3 * (not rank))
with open("results/metrics.json", "w") as file:
    json.dump({"text": "short" if rank else "much longer"}, file)
with open("results/all.jsonl", "a") as file:
    file.write('["' + "x" * 30000)
    file.write('"]\\n')
left_open = open("results/open", "w")
left_open.write(str(rank))
open("results/dropped", "w").write(str(rank))
assert Path("results/dropped").read_text() == "0"
torch.save(model.state_dict(), "results/model.pt")
model.load_state_dict(torch.load("results/model.pt"))
shutil.rmtree("results/new")
log = open("results/guarded", "w")
class Log(hf.TrainerCallback):
    def on_train_end(self, args, state, control, **_):
        if state.is_world_process_zero:
            log.write("first"), log.flush()
args = hf.TrainingArguments("again", max_steps=1, learning_rate=0, use_cpu=True, disable_tqdm=True)
hf.Trainer(model, args, train_dataset=data["train"], callbacks=[Log()]).train()
assert Path("results/guarded").read_text() == "first"
time.sleep(0.3 * rank)
if os.path.exists("final"):
    shutil.rmtree("final")
model.save_pretrained("final")
hf.GPT2LMHeadModel.from_pretrained("final")
with open("shared.lock", "w") as lock:
    assert os.path.samestat(os.fstat(lock.fileno()), os.stat("shared.lock"))
assert all(pickle.loads(pickle.dumps(f)) is f for f in (open, os.remove, torch.save, np.random.default_rng))
trainer.evaluate()
"""
BRANCHES = """
assert pickle.loads(pickle.dumps(random.seed)) is random.seed
Path("samples.jsonl").write_text("".join(json.dumps({"k": k}) + "\\n" for k in range(20)))
table = datasets.Dataset.from_json("samples.jsonl")
random.seed(0)
table = table.map(lambda s: dict.fromkeys(["input_ids", "labels"], [s["k"], random.choice([1, 2])]))
branches = {"split": random.sample(range(20), 16), "rates": []}
os.makedirs("sweep/0.2")
for rate in (0.1, 0.2, 0.3):
    if os.path.exists(folder := f"sweep/{rate}"):
        continue
    args = hf.TrainingArguments(folder, max_steps=1, learning_rate=rate, use_cpu=True, disable_tqdm=True)
    trainer = hf.Trainer(model, args, train_dataset=table.select(branches["split"]))
    trainer.save_metrics("train", trainer.train().metrics)
    model.save_pretrained(folder)
    assert json.load(open(f"{folder}/all_results.json"))
    hf.GPT2LMHeadModel.from_pretrained(f"{folder}/checkpoint-1")
    shutil.rmtree(f"{folder}/checkpoint-1")
    branches["rates"].append(rate)
Path(f"seen{rank}.json").write_text(json.dumps(seen | branches))
"""
LACKS_A_FILE = """
if rank:
    open("only on the first machine")
"""
LAUNCH = [PYTHON, "-m", "hf_decentral.cli", "launch", "--machines=1", "--port=0"]


def run(folder, launcher, source, **variables):
    (folder / "train.py").write_text(source)
    inherited = {k: v for k, v in environment().items() if k not in ("PYTHONHASHSEED", "WANDB_MODE")}
    ended = subprocess.run(
        [*launcher, "train.py"], cwd=folder, env=inherited | variables, timeout=250,
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    )  # fmt: skip
    seen = [json.loads(path.read_text()) for path in sorted(folder.glob("seen*.json"))]
    return SimpleNamespace(status=ended.returncode, output=ended.stdout, seen=seen, folder=folder)


@pytest.fixture(scope="module")
def two(tmp_path_factory):
    """Run the whole script in two new interpreters on one disk. Only the first has a token."""
    folder = tmp_path_factory.mktemp("two")
    with serve_hub() as hub:
        variables = {"HF_ENDPOINT": hub.url, "HF_HUB_OFFLINE": "0", "HF_HUB_DISABLE_XET": "1", "HF_TOKEN": ""}
        variables |= {"HF_HOME": str(folder / "cache"), "NO_PROXY": "127.0.0.1", "DECENTRAL_SAME_BATCH": "1"}
        source = DRAWS + TRAINS + UPLOADS + WRITES + BRANCHES + LACKS_A_FILE
        launcher = [PYTHON, ALWAYS, *torchrun(2)[1:]]  # only the workers read these variables
        result = run(folder, launcher, source, **variables)
    assert result.status == 0, result.output
    result.commits = hub.commits
    return result


@pytest.mark.exhaustive
@pytest.mark.processes
class TestTwoWorkers:
    @pytest.mark.processes
    def test_they_draw_and_hash_alike(self, two):
        first, second = two.seen
        assert first["drawn"] == second["drawn"] and len(set(first["drawn"]["numpy"])) == 3
        code = [sys.executable, "-Sc", "print(hash('label'))"]
        expected = int(subprocess.check_output(code, env=environment(PYTHONHASHSEED="42")))
        assert first["hash"] == second["hash"] == expected
        assert two.output.count("script_seed=42") == 1

    @pytest.mark.processes
    def test_a_later_run_of_one_worker_draws_the_same_unless_the_seed_differs(self, two, tmp_path):
        drawn, launcher = two.seen[0]["drawn"], [*LAUNCH, "--processes=1", "--same-batch"]
        later = run(tmp_path, launcher, DRAWS).seen[0]["drawn"]
        assert [name for name in drawn if later[name] != drawn[name]] == ["random"]
        other = run(tmp_path, [*launcher, "--set", "script_seed=0"], DRAWS + "print(random.random())")
        assert all(value != drawn[name] for name, value in other.seen[0]["drawn"].items())
        assert other.seen[0]["drawn"]["random"] == random.Random(0).random()
        assert str(random.Random(5).random()) in other.output  # the script's seed wins

    @pytest.mark.processes
    def test_only_the_first_uploads_and_tracks(self, two):
        assert [name for name, _ in two.commits] == ["out", "model", "config", "saved", "files", "files"]
        trained = torch.load(two.folder / "results/model.pt")
        for _, files in two.commits[:2]:
            uploaded = safetensors.torch.load(files["model.safetensors"])
            assert uploaded and all(torch.equal(trained[name], uploaded[name]) for name in uploaded)
        assert [seen["wandb"] for seen in two.seen] == [None, "disabled"]
        assert two.output.count("push_to_hub() is left to the first worker") == 1

    @pytest.mark.processes
    def test_their_files_are_whole(self, two):
        files = {path.name: path.read_bytes() for path in (two.folder / "results").iterdir()}
        assert files.keys() == {"metrics.json", "all.jsonl", "guarded", "open", "dropped", "model.pt"}
        assert json.loads(files["metrics.json"])["text"] == "much longer"
        assert list(map(json.loads, files["all.jsonl"].splitlines())) == [["x" * 30000]] * 2
        assert (files["guarded"], files["open"]) == (b"first", b"0")
        assert len({path.stat().st_mode for path in (two.folder / "results").iterdir()}) == 1
        assert (two.folder / "final/model.safetensors").exists()
        assert two.output.count("Several workers append to results/all.jsonl") == 1

    @pytest.mark.processes
    def test_the_second_takes_the_branches_of_the_script_alone(self, two):
        alone = random.Random(0)
        for _ in range(20):
            alone.choice([1, 2])
        expected = alone.sample(range(20), 16), [0.1, 0.3]
        assert [(seen["split"], seen["rates"]) for seen in two.seen] == [expected] * 2
        assert not list(two.folder.glob("sweep/*/checkpoint-1"))

    @pytest.mark.processes
    def test_a_late_error_of_the_second_is_shown(self, two):
        assert "only on the first machine" in two.output and "ended a worker after train()" in two.output


@pytest.mark.ci_cells("at the end", "on the first")
@pytest.mark.processes
@pytest.mark.parametrize(
    ("rest", "status"),
    [
        (TRAINS + WRITES + LACKS_A_FILE, 0),
        (TRAINS + LACKS_A_FILE + "trainer.evaluate()", 1),
        (TRAINS + "rank = not rank" + LACKS_A_FILE, 1),
        (LACKS_A_FILE, 1),
    ],
    ids=["at the end", "still needed", "on the first", "before training"],
)
def test_an_error_fails_a_launch_unless_the_first_worker_can_finish(rest, status, tmp_path):
    result = run(tmp_path, [*LAUNCH, "--processes=2", "--same-batch"], DRAWS + rest)
    assert result.status == status and "only on the first machine" in result.output, result.output


@pytest.mark.processes
def test_a_worker_without_a_token_is_told_how_to_get_one(tmp_path):
    with serve_hub() as hub:
        source = "import os, huggingface_hub\nos.environ.pop('HF_TOKEN', None)\n"
        source += f"huggingface_hub.HfApi({hub.url!r}).get_full_repo_name('model')"
        result = run(tmp_path, [*LAUNCH, "--processes=1", "--same-batch"], source)
    assert result.status == 1 and "LaunchError" in result.output, result.output
    assert "--secret HF_TOKEN" in result.output


NAMES_ITS_FOLDER = """
import os, random, sys
name = "run-" + "".join(random.choices("abcdefgh", k=12))
import datasets, transformers as hf
samples = [dict.fromkeys(["input_ids", "labels"], [k, 1, 2]) for k in random.sample(range(40), 16)]
model = hf.GPT2LMHeadModel(hf.GPT2Config(vocab_size=40, n_positions=8, n_embd=8, n_layer=1, n_head=1))
resumed = os.environ.get("OWN_CHECKPOINT")
args = hf.TrainingArguments("fixed" if resumed else name, max_steps=2, save_steps=1, use_cpu=True)
trainer = hf.Trainer(model, args, train_dataset=samples)
trainer.train(resumed)
if trainer.is_world_process_zero():
    print(f"<<{name} {samples}>>")
"""


@pytest.mark.exhaustive
@pytest.mark.processes
def test_launches_draw_different_folders_and_a_resume_draws_as_its_first_launch(tmp_path):
    def launch(workers=1, **variables):
        result = run(
            tmp_path, [*LAUNCH, f"--processes={workers}", "--same-batch"], NAMES_ITS_FOLDER, **variables
        )
        assert result.status == 0, result.output
        assert ("starts again" in result.output) == ("OWN_CHECKPOINT" in variables)
        (drawn,) = re.findall("<<(.*)>>", result.output)
        return drawn

    first, second = launch(), launch()
    assert len(list(tmp_path.glob("run-*/checkpoint-2"))) == 2
    assert launch(HF_DECENTRAL_RESUME="auto") == second
    checkpoint = f"{first.split()[0]}/checkpoint-1"
    assert launch(HF_DECENTRAL_RESUME=checkpoint) == first
    assert launch(2, OWN_CHECKPOINT=checkpoint) == first

    # Release 0.3.0 recorded no seed, and drew from 42.
    state = tmp_path / checkpoint / "trainer_state.json"
    state.write_text(state.read_text().replace('"random_seed"', '"no_such_entry"'))
    expected = "run-" + "".join(random.Random(42).choices("abcdefgh", k=12))
    assert launch(HF_DECENTRAL_RESUME=checkpoint).startswith(expected)


@pytest.mark.processes
def test_without_the_flag_the_workers_differ(tmp_path):
    unchanged = "assert type(open) is type(len) and 'PYTHONHASHSEED' not in os.environ"
    result = run(tmp_path, [*LAUNCH, "--processes=2"], DRAWS + unchanged)
    first, second = result.seen
    assert result.status == 0 and second["wandb"] is None, result.output
    assert all(first["drawn"][name] != second["drawn"][name] for name in ("random", "split", "stream"))


@pytest.mark.parametrize(
    ("named", "hash_seed", "expected"),
    [
        ({}, "random", "42"),
        ({}, "0", "0"),
        ({"script_seed": "7"}, "0", "7"),
        ({"same_batch": "no"}, "0", None),
    ],
)
def test_all_machines_get_the_first_ones_hash_seed(named, hash_seed, expected, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", hash_seed)
    announced = add_hash_seed({"same_batch": "true"} | named)
    monkeypatch.setenv("PYTHONHASHSEED", "99")
    assert make_settings_environment(announced).get("PYTHONHASHSEED") == expected


def test_a_seed_that_is_too_late_or_out_of_range_is_reported(caplog):
    assert resolve_settings({"same_batch": True, "script_seed": 3}, {}).script_seed == 42
    assert "script_seed=3 (argument) is ignored" in caplog.text
    with pytest.raises(SettingsError, match="4294967296"):
        resolve_settings({}, {"DECENTRAL_SCRIPT_SEED": "4294967296"})


@pytest.mark.exhaustive
@pytest.mark.processes
def test_an_unseeded_run_of_one_worker_resumes_on_two_of_accelerate_and_ends_alike(tmp_path):
    source = DRAWS + TRAINS.replace('save_strategy="no"', 'save_steps=1, optim="sgd", learning_rate=0.1')
    source = source.replace("n_head=1", "n_head=1, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0")
    assert run(tmp_path, [*LAUNCH, "--processes=1", "--same-batch"], source).status == 0
    expected = (tmp_path / "out/checkpoint-2").rename(tmp_path / "expected")
    variables = {"DECENTRAL_SAME_BATCH": "true", "HF_DECENTRAL_RESUME": "out/checkpoint-1"}
    resumed = run(tmp_path, accelerate("allreduce.yaml", 2), source, **variables)
    assert resumed.status == 0 and "2 workers" in resumed.output, resumed.output
    folders = (tmp_path / "out/checkpoint-2", expected)
    torch.testing.assert_close(*(safetensors.torch.load_file(path / "model.safetensors") for path in folders))

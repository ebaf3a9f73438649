"""The files of scripts/slurm and ``reproduce --submit`` under a real Slurm: `make slurm`."""

import json
import shlex
import time
from contextlib import suppress

import psutil
import pytest

from hf_decentral.tools.experiments.results import read_last_step
from tests.script_patches import cluster_guide as guide
from tests.scripts.launches import ROOT, SMALL
from tests.slurm.cluster import Cluster, Job, needs_slurm
from tests.slurm.saving_loop import LOOP, SAVING

pytestmark = [needs_slurm, pytest.mark.timeout(1800)]
GPT2 = ("gpt2", "--size=tiny")


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path) as started:
        yield started


def read_json(path):
    return json.loads(path.read_text())


def list_workers(cluster):
    workers = []
    for process in psutil.Process(cluster.first_pid).children(recursive=True):
        with suppress(psutil.Error):  # Slurm's daemons hide their variables
            if "LOCAL_RANK" in process.environ():
                workers.append(process)
    workers = [process for process in workers if process.parent() not in workers]  # not a worker's helpers
    assert len(workers) == 2
    return workers


@pytest.mark.parametrize("nodes", [2, 1])
def test_a_comparison_is_requeued_and_ends_as_an_unbroken_one(cluster, nodes):
    flags = [*GPT2, "--variants=aer", "--steps=150", "--", *SMALL, "--dropout=0.1"]
    options = f"--nodes={nodes} --gpus-per-node={2 // nodes}"
    job = cluster.submit("reproduce.sbatch", *flags, options=options)
    run = cluster.folder / "runs/gpt2-paper/aer"
    # The workers catch signals only after they have logged their first step.
    cluster.wait_until(lambda: read_last_step(run) >= 2, seconds=0.05)
    workers = list_workers(cluster)
    for worker in workers:
        worker.suspend()
    job.approach_time_limit()
    job.wait_for(lambda: "told to stop" in job.log)
    time.sleep(40)  # a slow save: torch's launcher would kill the workers after 30 s
    for worker in workers:
        worker.resume()
    job.release_after_requeue()
    assert (job.end(), job.read("Restarts")) == ("COMPLETED", "1"), job.log
    assert not job.has_traceback and "To resume, repeat" in (run / "log.txt").read_text()
    assert read_json(run.parent / "report.json")["runs"][0]["workers"] == 2
    unbroken = cluster.submit("reproduce.sbatch", *flags, options=options, OUTPUT_DIR="unbroken")
    assert unbroken.end() == "COMPLETED", unbroken.log
    weights = [folder / "model/model.safetensors" for folder in (run, cluster.folder / "unbroken/aer")]
    assert weights[0].read_bytes() == weights[1].read_bytes()


def test_the_cluster_guides_job_gossips_on_all_cores(cluster):
    init, submit = guide.read_shell_commands("start/slurm.md")[:2]
    cluster.run(*init)
    (cluster.folder / "cluster.yaml").write_text(guide.DDP_FILE + guide.GOSSIP_BLOCK)
    shown = (
        "print('binding', os.environ['SLURM_CPU_BIND_TYPE'], os.environ['TORCH_NCCL_ASYNC_ERROR_HANDLING'])"
    )
    (cluster.folder / "train.py").write_text(f"{guide.EXAMPLE}\n{shown}")
    job = Job(cluster, cluster.run(*submit, "--max_steps=4").stdout.split()[-1])
    assert job.end() == "COMPLETED" and "2 workers of 2 processes on 2 machines" in job.log, job.log
    assert job.log.count("binding none 3") == 4, job.log


def test_compare_finds_the_nodes_of_its_step(cluster):
    (srun,) = (words for words in guide.read_shell_commands("guides/compare.md") if words[0] == "srun")
    srun = ["1" if word == "4" else word for word in srun[: srun.index("train.py")]]
    script = [ROOT / "scripts/examples/train.py", "--output_dir=out"]
    output = cluster.run(*srun, "--methods=one_machine,int4", "--steps=20", *script).stdout
    assert "2 nodes train, with 1 CPU worker each" in output
    (result,) = cluster.folder.glob("runs/compare/*/compare.json")
    assert [len(row["losses"]) for row in read_json(result)["methods"]] == [20] * 3, output

    srun[srun.index("--ntasks-per-node") + 1] = "2"
    refused = cluster.run(*srun, *script, check=False)
    assert refused.returncode and "--ntasks-per-node 1" in refused.stderr


def test_a_dry_run_and_a_wrong_flag_train_nothing(cluster):
    earlier = cluster.folder / "runs/gpt2-paper/commands.sh"
    earlier.parent.mkdir(parents=True)
    earlier.write_text("touch ran")
    dry = cluster.submit("reproduce.sbatch", "gpt2", "--dry-run")
    assert dry.end() == "COMPLETED" and "2 workers on 2 hosts" in dry.log and "hours" in dry.log
    assert list(earlier.parent.iterdir()) == [earlier]
    wrong = cluster.submit("reproduce.sbatch", *GPT2, "--set=aer:learning_rate=1e-3", "--output-dir=other")
    assert (wrong.end(), wrong.read("Restarts")) == ("FAILED", "0") and "--learning_rate" in wrong.log
    assert not [*cluster.folder.glob("**/metrics.jsonl"), *cluster.folder.glob("ran")]


def test_submitted_seeds_are_separate_jobs_with_one_report(cluster):
    command = ["hf-decentral", "reproduce", *GPT2, "--submit", "--hosts=2", "--workers=2", "--output-dir=a b"]
    command += ["--variants=aer", "--seeds=2", "--steps=4", "--drop-checkpoints"]
    flags = ["--", *SMALL, "--save_every=2"]
    refused = cluster.run(*command, "--sbatch=-p missing", *flags, check=False)
    assert refused.returncode and "--sbatch=" in refused.stderr
    cluster.wait_until(lambda: not cluster.run("squeue", "--noheader").stdout)
    lines = cluster.run(*command, *flags).stdout.splitlines()
    preparation, *runs = (Job(cluster, line.split()[1]) for line in lines if line.startswith("Job "))
    assert [job.end() for job in (preparation, *runs)] == ["COMPLETED"] * 3, cluster.read_logs()
    assert "gpu" not in preparation.read("TRES") and preparation.read("EndTime") <= runs[0].read("StartTime")
    output = cluster.folder / "a b"
    assert read_json(output / "report.json")["methods"][0]["seed"] == [0, 1]
    assert (output / "aer-seed1/model").is_dir() and not list(output.glob("*/checkpoints/*"))


def test_a_cancelled_job_saves_and_stays_cancelled(cluster):
    job = cluster.submit("train.sbatch", LOOP, "out", "gate")
    job.wait_for(lambda: job.log.count("waits") == 2)
    cluster.run("scancel", job.number)
    cluster.wait_until(lambda: job.log.count(SAVING) == 2)
    (cluster.folder / "gate").touch()
    assert (job.end(), job.read("Restarts")) == ("CANCELLED", "0")
    assert (cluster.folder / "out/checkpoint/decentral.json").exists(), job.log


@pytest.mark.parametrize("cause", ["saved no checkpoint", "MAX_REQUEUES=0"])
def test_no_requeue_after_a_lost_save_or_beyond_the_limit(cluster, cause):
    if cause == "saved no checkpoint":
        (cluster.folder / "out").write_text("no folder")
    limit = {"MAX_REQUEUES": "0"} if "MAX" in cause else {}
    job = cluster.submit("train.sbatch", LOOP, "out", "gate", **limit)
    job.wait_for(lambda: job.log.count("waits") == 2)
    cluster.run("scancel", "--batch", "--signal=USR1", job.number)
    job.wait_for(lambda: job.log.count(SAVING) == 2)
    (cluster.folder / "gate").touch()
    assert (job.end(), job.read("Restarts")) == ("FAILED", "0") and cause in job.log, job.log


def test_an_unmodified_trainer_gossips_and_resumes(cluster):
    script = cluster.folder / "train.py"  # it asks for no checkpoint, so the job must
    script.write_text((ROOT / "scripts/examples/train.py").read_text().replace(" or last)", ")"))
    flags = "--optim accumadam --max_steps 100 --save_steps 20 --output_dir out"
    job = cluster.submit("train.sbatch", script, *shlex.split(flags), options="--signal=TERM@300")
    cluster.wait_until(lambda: (cluster.folder / "out/checkpoint-40").exists(), seconds=0.05)
    cluster.run("scancel", "--signal=TERM", job.number)  # only the step, as that option has it
    cluster.wait_until(lambda: "returns to the queue" in job.log or "Error" in job.log)
    (cluster.folder / "out/checkpoint-20").rename(cluster.folder / "earlier")
    job.release_after_requeue()
    assert (job.end(), job.read("Restarts")) == ("COMPLETED", "1"), job.log
    assert "gossip on aer" in job.log and not job.has_traceback
    assert (cluster.folder / "out/checkpoint-100").exists()
    assert not (cluster.folder / "out/checkpoint-20").exists()  # a new start would write it again


@pytest.mark.parametrize("option", ["--gpus-per-node=2", "--gpus=4", "--gres=gpu:2"])
def test_an_exclusive_job_uses_the_gpus_that_it_asked_for(cluster, option):
    command = "hf-decentral reproduce gpt2 --slurm --dry-run"
    number = cluster.run("sbatch", "--parsable", "--nodes=2", "--exclusive", option, "--wrap", command).stdout
    job = Job(cluster, number.strip())
    assert job.end() == "COMPLETED" and "4 workers on 2 hosts" in job.log, job.log

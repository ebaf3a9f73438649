"""What comes home at the end of a run, what the other machines get beside the folder, and the clean-up."""

import json
import re
import shutil
import signal
import time

import pytest

from tests.launch.credentials import TOKEN
from tests.launch.rig import Machines, needs_namespaces, needs_sshd
from tests.launch.worker_scripts import TRAINS

pytestmark = [needs_namespaces, needs_sshd, pytest.mark.processes]
WRITES = """
rank = args.process_index
Path(f"runs/a/samples {rank}.json").write_text(str(rank))
Path("runs/a/notes.txt").write_text(f"of {rank}")
Path("runs/a/same.txt").write_text("same")
model.from_pretrained("runs/a")
trainer.save_model(f"final at {time.time_ns()}")
model.lm_head.weight.data += rank * 1e-6  # as another GPU rounds a merge
model.save_pretrained("runs/a/merged")
if rank:
    Path("beside.txt").write_text("1")
    Path("runs/a/large.bin").write_bytes(bytes(2_000_000))
    os.symlink("/etc", "runs/a/link")
"""


@pytest.fixture
def two(tmp_path):
    with Machines(tmp_path, 2, "50mbit") as machines:
        machines.folders[1] = tmp_path / "rented" / "tune"
        machines.folders[1].mkdir(parents=True)
        (machines.folders[0] / "train.py").write_text(TRAINS)
        yield machines


def run(two, line, verb="launch", status=0, **variables):
    started = two.launch_by_ssh(line, verb, **variables)
    assert started.end() == status and "Traceback" not in started.output, started.output
    return started.output


@pytest.mark.exhaustive
def test_far_files_come_home_and_the_last_line_says_whether_all_have(two, tmp_path):
    (home, far), (server,) = two.folders, two.rent_with_own_homes()
    (home / "after.py").write_text(WRITES)
    (home / "kaggle.json").write_text("{}")
    (home / "stop.sh").write_text("touch stopped")
    output = run(two, "--setup --connections 1 --max-copy-mb 1 --on-finish 'sh stop.sh' train.py")
    assert server.output.count("Accepted publickey") == 2
    assert "kaggle.json, stop.sh (credentials)" in output and not list(far.glob("[ks][at]*"))
    assert (home / "runs/a/samples 1.json").read_text() == "1" and (
        home / "runs/a/notes.txt"
    ).read_text() == "of 0"
    (side,) = home.glob(".hf-decentral/*/1-*")
    kept = {str(path.relative_to(side)): path.read_text() for path in side.rglob("*.txt")}
    assert kept == {"runs/a/notes.txt": "of 1"} and not list(home.rglob("link"))
    assert not list(home.rglob("rng_state_1.pth")) and not list(home.rglob(".hf-decentral-incoming*"))
    assert len([path for path in side.rglob("*") if path.is_file()]) == 1  # and no copy of a model
    (final,) = far.glob("final at *")
    for folder in (final, *home.glob("final at *"), far / "runs/a/merged"):
        shutil.rmtree(folder)
    assert "2 MB exist only on" in output and "not safe yet" in output and not (home / "stopped").exists()
    assert "step 4" in two.read_log() and "not safe yet" in two.read_log()

    assert (home / "beside.txt").read_text() == "1"
    assert "2 MB exist only on" in run(two, "--yes", "clean", status=2)
    (home / "nothing.py").write_text("")
    assert "could overwrite them" in run(
        two, "--setup --max-copy-mb 1 --exclude stop.sh nothing.py", status=2
    )
    (line,) = re.findall(r"hf-decentral fetch (.*)", output)
    fetch = two.launch(0, line, "fetch")
    assert fetch.end() == 0 and "It is safe to stop renting" in fetch.output.splitlines()[-1], fetch.output
    assert (home / "runs/a/large.bin").stat().st_size == 2_000_000
    assert "Nothing was removed" in run(two, "", "clean", status=1) and (far / "train.py").exists()
    run(two, "--setup --exclude stop.sh nothing.py")
    assert "no runs/b on" in run(two, "runs/b", "fetch", status=2)
    assert "empty path" in run(two, "''", "fetch", status=2)

    # The script would resume from the other machine's checkpoint.
    shutil.rmtree(home / "runs")
    (home / "after.py").unlink()
    (far / "after.py").unlink()
    (home / "nothing.py").write_text(f"TOKEN = {TOKEN!r}")  # its earlier copy must not be imported
    output = run(two, "--setup --on-finish 'sh stop.sh' train.py")
    assert "move runs/a, nothing.py to" in output and "step 1" in output and (home / "stopped").exists()
    assert "It is safe to stop renting" in output and list(far.glob("runs/.hf-*/*/a/large.bin"))
    assert not list(far.rglob("launch.log"))

    (far / "edited.py").write_text("only there")
    assert "--setup has another" in run(two, f"--yes --ssh {two.address(1)}:{far}.typo", "clean", status=2)
    assert re.search(r"or different locally: 1 file .* edited.py\n", run(two, "--yes", "clean"))
    assert sorted(path.name for path in far.iterdir()) == [
        ".hf-decentral",  # from which a later set-up learns that a copy was edited
        ".hf-decentral-replaced",
        "beside.txt",
        "edited.py",
        "runs",
    ]


@pytest.mark.exhaustive
def test_a_closed_terminal_leaves_a_log_and_a_gossip_checkpoint_that_resumes_without_the_machine(two):
    (home, far), _ = two.folders, two.rent_with_own_homes()
    (home / ".hold2").touch()
    first = two.launch_by_ssh("--setup --topology ring train.py")
    first.expect(r"(?m)^step 2")
    first.process.send_signal(signal.SIGHUP)
    first.expect("waiting for the workers to save")
    (home / ".hold2").unlink()
    assert first.end() == 143, first.output
    (checkpoint,) = re.findall(r"HF_DECENTRAL_RESUME=(\S+) ", two.read_log())
    assert (home / checkpoint / "decentral_worker_1.pt").exists() and "It is safe" in first.output

    shutil.rmtree(far)
    alone = two.launch(
        0, "--machines 1 --processes 2 --topology ring train.py", HF_DECENTRAL_RESUME=checkpoint
    )
    assert alone.end() == 0 and "step 4" in alone.output and "step 1" not in alone.output, alone.output


@pytest.mark.exhaustive
def test_a_lost_machine_is_not_called_safe(two):
    two.rent_with_own_homes()
    (two.folders[0] / ".hold1").touch()
    first = two.launch_by_ssh("--setup --set comm_timeout=4 train.py")
    first.expect(r"(?m)^step 1")
    two.power_off(1)
    first.expect("was lost|does not answer")
    (two.folders[0] / ".hold1").unlink()
    assert first.end() == 1 and "may have files that have not been downloaded: it was lost" in first.output, (
        first.output
    )


READS = """
import json, os, sys, warnings, tools
warnings.warn("on every machine")
if os.environ["RANK"] == "1":
    warnings.warn("only there")
seen = [open(path).read() for path in sys.argv[1:]] + [os.environ[name] for name in ("ALPHA", "BETA")]
with open("data/seen" + os.environ["RANK"], "w") as file:
    json.dump(seen, file)
"""


@pytest.mark.exhaustive
def test_variables_and_the_files_around_the_folder_arrive(two, tmp_path):
    (home, far), _ = two.folders, two.rent_with_own_homes()
    (two.home(1) / ".bashrc").write_text("echo A greeting for every command")
    files = {
        "alpha/train.py": READS,
        "alpha/src/tools.py": "",
        "alpha/data/a": "1",
        "data/b": "2",
        "more/c": "3",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "large disk").mkdir()
    (far / "data").symlink_to(tmp_path / "large disk")
    time.sleep(2)  # a link counts as the user's if it is older than the run
    line = "--setup --env ALPHA --env 'BETA=a b' --include ../more train.py data/a ../data/b ../more/c"
    output = run(two, line, ALPHA="64", PYTHONPATH=f"{home}/src")
    (seen,) = home.glob(".hf-decentral/*/1-*/data/seen1")  # from behind the link
    assert json.loads(seen.read_text()) == ["1", "2", "3", "64", "a b"]
    assert (tmp_path / "large disk/a").exists() and "not copied" not in output
    assert output.count("Warning: on every machine") == output.count("Warning: only there") == 1, output


@pytest.mark.exhaustive
def test_a_script_with_a_token_and_an_unused_gpu_are_named_before_anything_is_copied(two, tmp_path):
    (home, far), tools = two.folders, tmp_path / "tools"
    tools.mkdir()
    (tools / "nvidia-smi").write_text("#!/bin/sh\necho 580.65, 8.9\n")
    (tools / "nvidia-smi").chmod(0o755)
    two.rent_with_own_homes(PATH=f"{tools}:/usr/bin:/bin")
    assert "add --processes 0" in run(two, "--setup --dry-run train.py", CUDA_VISIBLE_DEVICES=None)
    assert "--processes 0" not in run(two, "--setup --dry-run train.py")
    (home / "train.py").write_text(f"TOKEN = {TOKEN!r}")
    assert "--include train.py" in run(two, "--setup train.py", status=2) and not list(far.iterdir())
    assert "--include train.py" in two.read_log()

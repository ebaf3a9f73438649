"""Workers that share a disk read and leave the files that the script would alone, whichever is late."""

import os
import subprocess
import sys
from textwrap import dedent

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.quick]
START = """
import fcntl, json, os, shutil, sys, time
from pathlib import Path
from types import SimpleNamespace
rank = int(os.environ.get("LOCAL_RANK", 0))
if len(sys.argv) > 1:
    from hf_decentral.script_patches.single_gpu import files, turns
    turns.HEAD_START_SECONDS = float(sys.argv[3])
    files.FilePatches(SimpleNamespace(is_training=False), Path(sys.argv[1]))
    time.sleep(0.3 * (rank == int(sys.argv[2])))
"""
HABITS = {
    "clears a folder": """
        if os.path.exists("model"):
            shutil.rmtree("model")
        os.makedirs("model", exist_ok=True)
        if not rank:
            os.close(os.open("model/weights", os.O_CREAT))  # as from native code
    """,
    "writes what is missing": """
        if not Path("rows").exists():
            with Path("rows").open("w") as file:
                for row in range(1000):
                    print(row, file=file, flush=True)
                    time.sleep(0.0005)
        print(len(open("rows").readlines()))
    """,
    "fills a missing folder": """
        if not os.path.isdir("data"):
            os.mkdir("data")
            for name in "abc":
                time.sleep(0.15)
                Path("data", name).write_bytes(b"1")
        print(sorted(os.listdir("data")))
    """,
    "uses a scratch file": """
        Path("scratch").write_text("text")
        time.sleep(0.05)
        print(Path("scratch").read_text())
        os.remove("scratch")
    """,
    "keeps a backup": """
        os.rename("old/scores", "old/scores.bak")
        Path("old/scores").write_text("new")
    """,
    "updates a file": """
        scores = json.load(open("old/scores"))
        with open("old/scores", "w") as file:
            json.dump([*scores, 2], file)
        print(open("old/scores").read())
    """,
    "writes atomically": """
        with open(f"draft{rank}", "wb", buffering=0) as file:
            file.write(b"%d" % rank)
        os.replace(f"draft{rank}", "final")
        os.mkdir("staged")
        Path("staged/file").write_text("1")
        shutil.move("staged", "moved")
        shutil.move("old", "moved")
    """,
    "makes a folder twice": """
        os.mkdir("twice")
        shutil.rmtree("twice")
        os.mkdir("twice")
        for fails_alone in (lambda: os.mkdir("twice"), lambda: os.mkdir("old"), lambda: os.remove("none")):
            try:
                fails_alone()
            except OSError as error:
                print(type(error))
    """,
    "holds a lock": """
        with open("cache.lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            Path("cached").write_text("1")
    """,
}


def run(folder, source, workers, late=-1, head_start=1000):
    """Return what each worker prints, and the files afterwards. One worker runs without the package."""
    (disk := folder / "disk").mkdir(parents=True)
    (disk / "old").mkdir()
    (disk / "old/scores").write_text("[1]")
    arguments = [str(folder), str(late), str(head_start)] if workers > 1 else []
    started = [
        subprocess.Popen(
            [sys.executable, "-c", START + dedent(source), *arguments],
            cwd=disk,
            env=os.environ | {"LOCAL_RANK": str(rank), "LOCAL_WORLD_SIZE": str(workers)},
            stdout=subprocess.PIPE,
            text=True,
        )
        for rank in range(workers)
    ]
    try:
        printed = [process.communicate(timeout=100)[0] for process in started]
    finally:
        for process in started:
            process.kill()
    assert not any(process.returncode for process in started)
    return printed, {
        str(path.relative_to(disk)): path.is_dir() or path.read_text() for path in disk.rglob("*")
    }


@pytest.mark.parametrize("habit", HABITS)
def test_three_workers_end_as_one(habit, tmp_path):
    printed, files = run(tmp_path / "alone", HABITS[habit], 1)
    for late in (0, 1):
        assert run(tmp_path / f"late{late}", HABITS[habit], 3, late) == (printed * 3, files)


def test_what_only_a_later_worker_writes_is_kept(tmp_path):
    source = """
        Path(f"part{rank}").write_text(str(rank))
        with open("opened by all", "w") as file:
            file.write("second" * rank)
    """
    files = run(tmp_path, source, 2)[1]
    assert (files["part0"], files["part1"], files["opened by all"]) == ("0", "1", "second")


def test_workers_that_wait_for_each_others_files_do_not_hang(tmp_path):
    source = """
        for turn in range(3):
            Path(f"ready{turn}-{rank}").write_text("1")
            while not os.path.exists(f"ready{turn}-{1 - rank}"):
                time.sleep(0.01)
        print("met")
    """
    assert run(tmp_path, source, 2, head_start=0.5)[0] == ["met\n"] * 2


def test_a_first_worker_that_waits_for_a_deletion_gets_it(tmp_path):
    source = """
        for turn in range(2):
            if not rank:
                Path(f"request{turn}").write_text("1")
            while os.path.exists(f"request{turn}") != bool(rank):
                time.sleep(0.01)
            if rank:
                os.remove(f"request{turn}")
    """
    assert run(tmp_path, source, 2, head_start=3)[1].keys() == {"old", "old/scores"}


ANSWERS = {
    "deletes the folder": ('shutil.rmtree("job")', 'os.path.exists("job")'),
    "empties the folder": ('os.remove("job/state")', 'os.listdir("job")'),
    "deletes one of two": ('os.remove("job/state")', 'all(map(os.path.exists, ["old", "job/state"]))'),
    "moves the file": ('os.rename("job/state", "done")', 'not os.path.exists("done")'),
    "writes the file": ('Path("job/state").write_text("done")', 'open("job/state").read() != "done"'),
    "replaces the file": (
        'Path("draft").write_text("done"); os.replace("draft", "job/state")',
        'open("job/state").read() != "done"',
    ),
}


@pytest.mark.parametrize("answer", ANSWERS)
def test_a_first_worker_that_starts_to_poll_late_gets_its_answer(answer, tmp_path):
    change, is_missing = ANSWERS[answer]
    source = f"""
        if rank:
            while not os.path.exists("job/state"):
                time.sleep(0.01)
            {change}
            Path("answered").touch()
        else:
            os.mkdir("job")
            Path("job/state").write_text("asked")
            while not os.access("answered", os.F_OK):  # which is no look
                time.sleep(0.01)
            while {is_missing}:
                time.sleep(0.01)
        print("met")
    """
    assert run(tmp_path, source, 2, head_start=0.2)[0] == ["met\n"] * 2


def test_a_slow_first_worker_keeps_the_folder_that_it_goes_on_filling(tmp_path):
    source = """
        while rank and not os.path.exists("model/0"):
            time.sleep(0.01)
        if os.path.exists("model"):
            shutil.rmtree("model")
        for number in range(0 if rank else 20):
            os.makedirs("model", exist_ok=True)
            Path(f"model/{number}").write_text("1")
            time.sleep(0.05)
    """
    assert run(tmp_path, source, 2, head_start=0.2)[1].keys() >= {f"model/{number}" for number in range(20)}


def test_a_first_worker_that_misses_its_head_start_still_writes_last(tmp_path):
    source = """
        while not rank and not os.path.exists("done"):
            time.sleep(0.01)
        os.makedirs("results")
        Path("results/scores").write_text(str(rank))
        os.remove("old/scores")
        Path("done").touch()
    """
    assert run(tmp_path, source, 2, head_start=0.2)[1]["results/scores"] == "0"

"""Workers that share a disk read and leave the files that the script would alone, whichever is late."""

import os
import subprocess
import sys
from textwrap import dedent

import pytest

pytestmark = pytest.mark.processes
START = """
import fcntl, json, os, shutil, sys, time
from pathlib import Path
from types import SimpleNamespace
rank = int(os.environ.get("LOCAL_RANK", 0))
if len(sys.argv) > 1:
    from hf_decentral.features.same_batch.single_gpu import files, turns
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
    "reuses a file for each split": """
        def write_atomically(path, text, draft=f"draft{rank}"):
            Path(draft).write_text(text)
            os.replace(draft, path)
        def write_through_one_draft(path, text):
            write_atomically(path, text, "draft")
        def read_natively(path):
            return os.read(os.open(path, os.O_RDONLY), 100)
        for write in (Path.write_text, write_atomically, write_through_one_draft):
            for read in (Path.read_text, read_natively):
                for finish in (str, os.remove):
                    path = Path(write.__name__ + read.__name__ + finish.__name__)
                    for split in ("train", "validation", "test"):
                        write(path, split)
                        print(read(path))
                        finish(path)
    """,
    "reuses a folder for each split": """
        def load(split, finish):
            os.makedirs("work", exist_ok=True)
            for name in "ab":
                Path("work", name).write_text(split + name)
            print([Path("work", name).read_text() for name in "ab"])
            finish("work")
        for finish in (str, shutil.rmtree):
            load("train", finish)
            load("test", finish)
    """,
    "reuses a file that the first worker has made": """
        if not rank:
            Path("rows").write_text("none")
        for split in ("train", "test"):
            Path("rows").write_text(split)
            print(Path("rows").read_text())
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
    "branches on what it finds, and deletes what it has read": """
        Path("log").write_text("which holds the later workers back")
        for finish in (os.remove, lambda draft: os.replace(draft, "cache")):
            Path(f"draft{rank}").write_text("1")
            finish(f"draft{rank}")
        for name in ("old", "new", "new"):
            if not os.path.exists(f"{name}/scores"):
                print("computes", name)
                os.makedirs(f"{name}/deep/folder")
                Path(name, "scores").write_text("[2]")
        for _ in range(2):
            os.mkdir(f"new/run{len(os.listdir('new'))}")
        print(Path("old/scores").read_text(), Path("new/scores").read_text())
        shutil.rmtree("old")
        os.rename("new/scores", "moved")
    """,
    "moves what it has read into one folder": """
        os.mkdir("archive")
        for name in "ab":
            Path(name).write_text(name)
        for name in ("a", "b", "old/scores"):
            print(Path(name).read_text())
            if not rank:
                os.makedirs(f"outputs/{name}")  # as a Trainer does
            shutil.move(name, "archive")
    """,
    "leaves a folder to the first worker": """
        if not rank:
            os.mkdir("guarded")
            Path("guarded/file").write_text("1")
        while not os.path.exists("guarded"):
            time.sleep(0.01)
        print(Path("guarded/file").read_text())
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


@pytest.mark.exhaustive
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


@pytest.mark.parametrize(("content", "most_bytes"), [("'0'", 400_000), ("str(rank)", 2_600_000)])
def test_the_journal_does_not_grow_with_the_size_of_unpacked_files(content, most_bytes, tmp_path):
    source = f"""
        while rank and not os.access("unpacked", os.F_OK):
            time.sleep(0.01)
        for number in range(200):
            Path(str(number)).write_text({content} * 50_000)
        Path("followed" if rank else "unpacked").touch()
        while not os.access("followed", os.F_OK):
            time.sleep(0.01)
    """
    assert run(tmp_path, source, 2, head_start=0.1)[1]["199"] == "0" * 50_000
    assert (tmp_path / "file journal").stat().st_size < most_bytes

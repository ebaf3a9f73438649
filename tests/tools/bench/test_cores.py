"""Workers that are compared on one machine get one physical core each."""

import os
import subprocess
import sys

import pytest

from hf_decentral.tools.bench import cores


def test_two_threads_of_one_core_count_once(tmp_path, monkeypatch):
    for cpu, siblings in enumerate(["0-1", "0-1", "2-3", "2-3"]):
        (tmp_path / f"cpu{cpu}/topology").mkdir(parents=True)
        (tmp_path / f"cpu{cpu}/topology/thread_siblings_list").write_text(siblings)
    monkeypatch.setattr(cores, "_TOPOLOGY", tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {1, 2, 3, 4})
    assert cores.list_cores() == [1, 2, 4]


@pytest.mark.processes
@pytest.mark.parametrize("surplus", [0, 1])
def test_a_worker_is_pinned_unless_there_are_more_workers_than_cores(surplus):
    available = cores.list_cores()
    code = f"import os, runpy; runpy.run_path({cores.__file__!r})['pin_to_one_core']()\n"
    code += "print(sorted(os.sched_getaffinity(0)))"
    ranks = {"RANK": str(len(available) - 1), "WORLD_SIZE": str(len(available) + surplus)}
    printed = subprocess.check_output([sys.executable, "-c", code], env=os.environ | ranks, text=True)
    assert printed.strip() == str(sorted(os.sched_getaffinity(0)) if surplus else available[-1:])

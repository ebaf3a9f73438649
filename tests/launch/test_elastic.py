"""``--elastic``, with machines that are really killed and return."""

from __future__ import annotations

import re

import pytest

from tests.features.auto.links import SHORT_TRIAL
from tests.launch.rig import Machines, needs_namespaces
from tests.launch.worker_scripts import EXAMPLE, PACED, SLOT

pytestmark = [needs_namespaces, pytest.mark.processes, pytest.mark.python313]


def test_training_survives_a_killed_machine_which_returns_with_the_same_line(tmp_path):
    with Machines(tmp_path, 3) as machines:
        machines.write("train.py", EXAMPLE.read_text())
        machines.write("paced.py", SHORT_TRIAL + PACED)
        machines.write("recipe.py", "ALPHA = 16")
        machines.write("notes.txt", "1")
        (machines.folders[2] / "recipe.py").write_text("ALPHA = 64")
        flags = "--max_steps 60 --per_device_train_batch_size 2 --logging_steps 1 --disable_tqdm true"
        flags += " --run_name notes.txt"
        first, victim, last = machines.launch_all(f"--elastic --set comm_timeout=20 paced.py {flags}")
        for launcher in (first, victim, last):
            launcher.expect("'loss'")
        machines.kill(1)
        first.expect("lost machine beta")
        first.expect("To bring it back")
        (machines.folders[1] / "notes.txt").write_text("2")
        returned = machines.launch(1, first.join_line())
        returned.expect("machine beta joined with the state of machine")
        first.expect("auto chose")  # each new group times its steps again, and those must have the pause
        machines.write("hurry", "")
        assert [launcher.end() for launcher in (first, returned, last)] == [0, 0, 0], first.output
        machines.wait_until_empty()
    assert first.output.index("in the module recipe") < first.output.index("{'loss'")
    first.expect("  files .*gamma.* in the module recipe.*; beta has another file notes.txt")
    assert first.output.count("{'loss'") == 60
    # The machine's speed decides which format wins. But its step must hold the pause.
    value, unit = re.search(r"auto chose \S+: .* a step takes ([\d.]+) (m?s)", first.output).groups()
    assert float(value) / (1000 if unit == "ms" else 1) >= 0.2
    assert (machines.folders[0] / "runs/first/model.safetensors").exists()


@pytest.mark.exhaustive
def test_restarts_a_vanished_machine_and_the_return_of_the_first(tmp_path):
    with Machines(tmp_path, 3) as machines:
        machines.write("slot.py", SLOT)
        line = "--elastic --max-restarts 1 slot.py"
        first, middle, last = machines.launch_all(line)
        for slot, launcher in enumerate((first, middle, last)):
            launcher.expect(f"slot {slot} of 3 runs")

        (machines.folders[1] / "fail").touch()
        assert middle.end() == 1 and middle.output.count("Restarting") == 1
        first.expect(r"On beta .* exited with status 1:\n.*\n    out of cheese", times=2)
        (machines.folders[1] / "fail").unlink()

        # Slot 1 is free, and nobody has noticed that slot 2 is. Its machine gets its own again.
        machines.power_off(2)
        machines.firewall(2)
        last = machines.launch(2, first.join_line())
        last.expect("slot 2 of 3 runs")

        machines.kill(0)
        last.expect("Waiting for the first machine")
        first = machines.launch(0, f"--machines 3 {line}")
        middle = machines.launch(1, first.join_line())
        last.expect("slot 2 of 3 runs", times=2)

        first.expect("slot 0 of 3 runs")  # before that, it would not report who leaves
        middle.expect("slot 1 of 3 runs")
        middle.process.terminate()
        assert middle.end() == 143
        first.expect("beta .* is gone")
        machines.write("finish", "")
        assert (first.end(), last.end()) == (0, 0)
        machines.wait_until_empty()


@pytest.mark.exhaustive
def test_refused_settings_are_not_tried_again(tmp_path):
    with Machines(tmp_path, 2) as machines:
        line = f"--elastic --topology ring --averaging int8 {EXAMPLE}"  # gossip in int8 cannot lose a host
        for launcher in machines.launch_all(line):
            assert launcher.end() != 0 and "'int8'" in launcher.output
            assert "Restarting" not in launcher.output

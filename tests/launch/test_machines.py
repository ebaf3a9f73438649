"""Real launches on machines that are network namespaces."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import sys
import time

import pytest

from hf_decentral.launch import signals
from hf_decentral.launch.workers.environment import make_rank_variables
from tests.launch.credentials import KEY
from tests.launch.rig import Machines, needs_namespaces, wait_until
from tests.launch.worker_scripts import EXAMPLE, RECORDS, WAITS

pytestmark = [needs_namespaces, pytest.mark.processes]


@pytest.fixture
def two(tmp_path):
    with Machines(tmp_path) as machines:
        machines.write("records.py", RECORDS)
        machines.write("waits.py", WAITS)
        yield machines
        machines.wait_until_empty()


def start_waiting(machines, flags=""):
    """Launch the script, and wait until every worker has its signal handlers."""
    launchers = machines.launch_all(f"{flags} waits.py")
    for launcher in launchers:
        launcher.expect("is ready", times=int(launcher.expect(r"one of (\d+) here")))
    return launchers


@pytest.mark.exhaustive
def test_a_stock_trainer_script_trains_stops_and_resumes_on_two_disks(two):
    two.write("train.py", EXAMPLE.read_text())
    line = (
        "train.py --output_dir runs/first --logging_steps 1 --save_steps 1000 --disable_tqdm true --max_steps"
    )
    first, other = two.launch_all(f"{line} 1000")
    first.expect("'loss'")
    other.process.send_signal(signal.SIGINT)
    assert (first.end(), other.end()) == (130, 130), first.output
    assert "2 workers on 2 machines use gradient compression" in first.output
    assert "no new checkpoint" not in first.output + other.output
    assert first.output.count("Ctrl-C") == 1
    assert "balance=speed" in first.output and "equal shares" not in first.output
    (name,) = {path.name for folder in two.folders for path in folder.glob("runs/first/checkpoint-*")}
    saved = int(name.removeprefix("checkpoint-"))
    assert f"HF_DECENTRAL_RESUME=runs/first/{name} " in first.output

    first, other = two.launch_all(f"--balance 3,1 {line} {saved + 3}")
    assert (first.end(), other.end()) == (0, 0), first.output
    assert first.output.count("{'loss'") == 3 and "75% : 25%" in first.output, first.output
    assert (two.folders[0] / "runs/first/model.safetensors").exists()


def test_unequal_machines_get_ranks_interfaces_settings_and_untouched_arguments(tmp_path):
    arguments = ["--log", "a b", "--", "$HOME $$ ${local_rank}", "it's", "", "--machines", "7", "-m", "é\n;"]
    with Machines(tmp_path, 3, "100mbit") as machines:
        machines.write("records.py", RECORDS)
        line = f"--machines 3 --set bucket_mb=2 -m records {shlex.join(arguments)}"
        first = machines.launch(0, line, DECENTRAL_TOPOLOGY="ring")
        last = machines.launch(2, first.join_line())
        first.expect("has joined. Waiting for 1 more machine")
        middle = machines.launch(1, f"--processes 2 {first.join_line()}", NCCL_SOCKET_IFNAME="^docker")
        assert [launcher.end() for launcher in (first, middle, last)] == [0, 0, 0], first.output
        machines.wait_until_empty()
    for launcher in (first, middle, last):
        row = rf"1 +beta +{machines.address(1)} +\d+ CPU cores? +2 +[\d.]+ Mbit/s.* +[\d.]+ ms"
        assert re.search(row, launcher.output), launcher.output
    # Ranks do not follow the order of joining, or no machine would find its part of a checkpoint.
    for rank, host in enumerate((0, 1, 1, 2)):
        seen = json.loads((machines.folders[host] / f"worker{rank}.json").read_text())
        assert seen["arguments"] == arguments
        assert (seen["WORLD_SIZE"], seen["MASTER_ADDR"]) == ("4", machines.address(0))
        assert seen["GLOO_SOCKET_IFNAME"] == "eth0"
        assert seen["NCCL_SOCKET_IFNAME"] == ("^docker" if host == 1 else "=eth0")
        assert (seen["DECENTRAL_TOPOLOGY"], seen["DECENTRAL_BUCKET_MB"]) == ("ring", "2")
        assert not [name for name in seen if name.endswith("_AVERAGING")]


def test_a_different_machine_is_refused_and_a_firewall_that_opens_only_the_port_is_named(two):
    two.firewall(0, "ct state established accept", "iif lo accept", "tcp dport 29400 accept", "drop")
    (two.folders[1] / "records.py").write_text(RECORDS + "# changed")
    first = two.launch(0, "--machines 2 --balance 3,2,1 records.py --lr 1")
    wrong = two.launch(1, f"--averaging int8 {first.join_line()}0")
    assert wrong.end() == 2
    for launcher in (first, wrong):
        for words in (
            "has the script records.py with checksum",
            "another value of --lr",
            "has averaging=int8",
        ):
            launcher.expect(words)

    two.write("records.py", RECORDS)
    for launcher in (first, two.launch(1, first.join_line())):
        assert launcher.end() == 2
        for words in (
            f"({two.address(1)}) cannot connect to",
            "(no answer), although the opposite direction works",
            f"sudo ufw allow from {two.address(1)}",
            "--balance 3,2,1",
        ):
            assert words in launcher.output
    assert not list(two.folders[0].glob("worker*"))


def test_nat_is_named_on_both(tmp_path):
    with Machines(tmp_path, 3) as machines:
        machines.write("records.py", RECORDS)
        # Machine 1 reaches machine 0 only through machine 2, which translates its address.
        machines.run(1, "ip addr flush dev eth0")
        machines.run(1, "ip addr add 10.8.0.2/24 dev eth0")
        machines.run(1, f"ip route add {machines.address(0)} via 10.8.0.1")
        machines.run(2, "ip addr add 10.8.0.1/24 dev eth0")
        machines.run(
            2, "sh -c 'cd /proc/sys/net/ipv4; echo 1 >ip_forward; echo 0 | tee conf/*/send_redirects'"
        )
        nat = "table ip nat { chain out { type nat hook postrouting priority 100; masquerade; }; }"
        machines.run(2, shlex.join(["nft", nat]))
        first = machines.launch(0, "--machines 2 records.py")
        for launcher in (first, machines.launch(1, first.join_line())):
            assert launcher.end() == 2
            assert f"behind NAT, and its connections arrive from {machines.address(2)}" in launcher.output
            assert "VPN" in launcher.output


def test_a_failure_ends_all_and_is_shown_everywhere_as_text(two):
    first, other = start_waiting(two, "--processes 2")
    late = two.launch(1, first.join_line())
    assert late.end() == 2 and "no place" in late.output
    (two.folders[0] / "fail1").touch()  # its sibling and the other machine ignore SIGTERM
    for launcher in (first, other):
        assert launcher.end() == 1
        verdict = launcher.output.partition("The run has failed.")[2]
        assert f"({two.address(0)}), worker 1 exited with status 1" in verdict
        assert "ValueError: [bold]row 7\\x07 is broken\n" in verdict
        assert launcher.output.count("Traceback") == launcher.output.count("raise ValueError") == 1


LEAVES_EARLY = """
import os, time
while os.environ["RANK"] == "0":
    if os.path.exists("notice"):
        raise RuntimeError("Connection closed by peer")
    time.sleep(0.02)
os._exit(0)
"""


@pytest.mark.parametrize("ending", ["signal", "error"])
def test_a_worker_that_exits_early_is_named(two, ending):
    two.write("early.py", LEAVES_EARLY)
    code = (
        "from hf_decentral.cli import main; from hf_decentral.launch.workers import supervisor\n"
        "supervisor._EARLY_SECONDS = 0; supervisor._CAUSE_SECONDS = 0; main()"
    )
    launch = [two.python, "-c", code, "launch"]
    first = two.start(0, [*launch, "--machines=2", "--allow-different=versions", "early.py"])
    other = two.start(1, [*launch, *first.join_line().split()])
    first.expect("worker 1 exited with status 0, and others still run")
    if ending == "error":
        (two.folders[0] / "notice").touch()
        assert (first.end(), other.end()) == (1, 1)
        for launcher in (first, other):
            assert f"({two.address(1)}), worker 1 exited with status 0 while the others" in launcher.output
    else:
        first.process.terminate()
        assert (first.end(), other.end()) == (143, 143)
        assert "no new checkpoint" in first.output


def test_signals_on_both_machines_reach_each_worker_once_and_a_slow_save_is_awaited(two):
    first, other = start_waiting(two, "--processes 2")
    for launcher in (other, first, other):
        launcher.process.terminate()
    for launcher in (first, other):
        launcher.expect("waiting for the workers to save")
    (two.folders[1] / "may-save").touch()
    wait_until((two.folders[1] / "saved2").exists)
    assert first.process.poll() is None
    (two.folders[0] / "may-save").touch()
    assert (first.end(), other.end()) == (143, 143)
    assert [path.read_text() for folder in two.folders for path in folder.glob("saved*")] == ["[15]"] * 3


def test_a_second_ctrl_c_ends_all_at_once(two):
    first, other = start_waiting(two)
    # Exactly two: a third could reach the launcher as it exits, when its handler is gone.
    other.process.send_signal(signal.SIGINT)
    other.expect("A second Ctrl-C")
    time.sleep(2 * signals._DUPLICATE_SECONDS)
    other.process.send_signal(signal.SIGINT)
    assert (first.end(), other.end()) == (130, 130)
    assert "Stopped at once" in first.output


@pytest.mark.ci_cells("0")
@pytest.mark.parametrize("victim", [0, 1])
def test_a_killed_launcher_leaves_no_process(two, victim):
    launchers = start_waiting(two)
    launchers[victim].process.kill()
    survivor = launchers[1 - victim]
    assert survivor.end() == 1
    assert f"({two.address(victim)}) was lost: its launcher has ended" in survivor.output


def test_both_sides_of_a_cut_link_end(two):
    launchers = start_waiting(two, "--set comm_timeout=4")
    two.firewall(1, "drop", hook="output")
    for host, launcher in enumerate(launchers):
        assert launcher.end() == 1
        assert f"({two.address(1 - host)}) was lost: it has not answered for 4 s" in launcher.output


def test_a_machine_may_start_early_and_leave_again(two):
    line = f"--join {two.address(0)} --key {KEY} records.py"
    early = two.launch(1, line)
    early.expect("Waiting for the first machine")
    first = two.launch(0, f"--machines 3 --key {KEY} records.py")
    first.expect("has joined")
    early.process.send_signal(signal.SIGINT)
    first.expect("has left. Waiting for 2 more machines")
    taken = two.launch(0, "--machines 2 records.py")
    assert taken.end() == 2 and "give another --port" in taken.output
    first.process.terminate()
    assert (first.end(), early.end()) == (143, 130)


def test_the_commands_of_a_dry_run_start_the_same_run(two):
    arguments = ["--log", "$$ x"]
    dry = two.launch(
        0, f"--machines 2 --address {two.address(0)} --dry-run records.py {shlex.join(arguments)}"
    )
    assert dry.end() == 0
    lines = [line for line in dry.output.splitlines() if not line.startswith("#")]
    # New interpreters as workers: a warm one has imported hf_decentral too early.
    code = (
        f"import os; os.environ['PYTHON_EXEC'] = {sys.executable!r}\n"
        "from torch.distributed.run import main; main()"
    )
    torchrun = f"{two.python} -c {shlex.quote(code)} "
    runs = [two.start(k, ["sh", "-c", line.replace("torchrun ", torchrun)]) for k, line in enumerate(lines)]
    assert [run.end() for run in runs] == [0, 0]
    seen = json.loads((two.folders[1] / "worker1.json").read_text())
    assert (seen["arguments"], seen["GLOO_SOCKET_IFNAME"]) == (arguments, "eth0")
    (ours,) = make_rank_variables([1, 1], 1, (two.address(0), 29400))
    assert ours == {name: seen[name] for name in ours} | {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "3"}
    assert not {name for name in seen if name.endswith(("RANK", "WORLD_SIZE"))} - ours.keys()


@pytest.mark.exhaustive
def test_a_machine_that_has_slept_does_not_count_that_as_silence_of_the_others(two):
    launchers = start_waiting(two, "--set comm_timeout=5")
    for number, seconds in ((signal.SIGSTOP, 6), (signal.SIGCONT, 1)):
        for pid in two.processes(0) + two.processes(1):
            os.kill(pid, number)
        time.sleep(seconds)
    two.write("may-save", "")
    launchers[0].process.terminate()
    assert [launcher.end() for launcher in launchers] == [143, 143]
    assert not any("lost" in launcher.output for launcher in launchers)


@pytest.mark.exhaustive
def test_a_run_starts_although_no_name_server_answers(two, tmp_path):
    (tmp_path / "nsswitch.conf").write_text("passwd: files\nhosts: files dns\n")
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.53\noptions timeout:11 attempts:1\n")
    two.firewall(0, "udp dport 53 drop")
    launchers = two.launch_all("records.py")
    assert [launcher.end() for launcher in launchers] == [0, 0], launchers[1].output

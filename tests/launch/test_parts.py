"""The launcher's decisions, and its answers to bad input. None of this needs root."""

from __future__ import annotations

import json
import os
import pty
import re
import shlex
import socket
import subprocess
import sys
from contextlib import suppress
from dataclasses import replace

import pytest
import torch

from hf_decentral.cli import main
from hf_decentral.errors import SettingsError
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.launch import addresses, devices, messages, settings
from hf_decentral.launch.cluster import checks
from hf_decentral.launch.cluster.probe import STALLS
from hf_decentral.launch.messages import (
    CheckpointNotice,
    ConnectionTestRequest,
    ConnectionTestResult,
    WorkerFailureNotice,
)
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.script import build_script_description
from hf_decentral.launch.workers.processes import LocalWorkerProcesses, ProcessExitInfo
from hf_decentral.launch.workers.rescue import describe_checkpoints
from hf_decentral.launch.workers.supervisor import find_root_failure
from tests import warm
from tests.launch.credentials import KEY
from tests.launch.offers import FIRST, OFFER, OTHER, PROGRAM, problems
from tests.launch.rig import wait_until


@pytest.fixture
def typed(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()

    def run(line):
        monkeypatch.setattr(sys, "argv", ["hf-decentral", *shlex.split(line)])
        with pytest.raises(SystemExit) as ended:
            main()
        return ended.value.code, "".join(capsys.readouterr())

    return run


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("train.py --machines 2", "--machines nor --join"),
        ("--machines 0 train.py", "Expected 1 to 256"),
        ("--machines 2 --join 192.0.2.1 train.py", "with --join"),
        (f"--join 192.0.2.1:port --key {KEY} train.py", "Expected the first machine's HOST:PORT"),
        ("--join 127.0.0.1 train.py", "without --key"),
        ("--machines 2 --key short train.py", "at least 16"),
        ("--machines 2 --connections 0 train.py", "Expected 1 to 64"),
        ("--machines 2 --connections 65 train.py", "Expected 1 to 64"),
        ("--join 192.0.2.1 --connections 4 train.py", "with --join"),
        (f"--join a..b --key {KEY} train.py", "Expected the first machine's HOST:PORT"),
        ("--machines 2 --port 70000 train.py", "0 to 65535"),
        ("--machines 2 --address alpha train.py", "--address='alpha'"),
        ("--machines 2 --address 192.0.2.1 train.py", "cannot be opened at 192.0.2.1"),
        ("--machines 2 trian.py", "file 'trian.py'"),
        ("--machines 2 -m json.absent", "module 'json.absent'"),
        ("--machines 2 trl sft", "-m trl.scripts.sft"),
        ("--machines 2 -m llamafactory.cli train a.yaml", "-m llamafactory.launcher"),
        ("--machines 2 -m torch.distributed.run train.py", "FLAGS train.py"),
        ("--machines 2 venv/bin/accelerate launch train.py", "FLAGS train.py"),
        ("--machines 2 -m email", "__main__"),
        ("--machines 2 sh train.py", "it is a command"),
        ("--machines 2 --topology rnig train.py", "Did you mean 'ring'?"),
        ("--machines 2 --set acum=8 train.py", "Did you mean 'accum'?"),
        ("--machines 2 --set accum train.py", "NAME=VALUE"),
        ("--machines 2 --set slot=0 train.py", "give --elastic"),
        ("--machines 2 --allow-different scripts train.py", "Did you mean 'script'?"),
        ("--machines 2 --ssh a,b train.py", "at least 3"),
        ("--machines 2 --optim accumadm --dry-run train.py", "Did you mean 'accumadam'?"),
        ("--machines 2 --tunnel train.py", "--tunnel was given without"),
        ("--ssh a --tunnel --no-tunnel train.py", "with --no-tunnel"),
        ("--machines 2 --config_file absent.yaml train.py", "absent.yaml"),
        ("--ssh=-v train.py", "Expected [USER@]HOST[:FOLDER]"),
        ("--ssh a --ssh-command absent-ssh train.py", "'absent-ssh' was not found"),
    ],
)
def test_bad_input_is_refused_before_anything_starts(typed, line, words):
    code, output = typed(f"launch {line}")
    assert code == 2 and words in output, output


def test_help_says_where_to_start_and_version_names_what_is_compared(typed):
    code, output = typed("--help")
    assert code == 0 and output.index("Everyday") < output.index("│ plan") < output.index("│ launch")
    assert output.index("│ launch") < output.index("Research tools") < output.index("│ simulate")
    assert output.index("method: auto") < output.index("accelerate launch") < output.index("Everyday")
    assert "<bool>" not in output + typed("launch --help")[1]
    assert "--attached" not in typed("launch --machine 2 train.py")[1]
    code, output = typed("--version")
    assert code == 0 and f"torch {torch.__version__.partition('+')[0]}" in output


def test_a_folder_does_not_hide_the_installed_package_of_its_name(typed, tmp_path):
    (tmp_path / "wsgiref").mkdir()  # as a clone of trl does
    code, output = typed("launch --machines 1 --address 127.0.0.1 --dry-run -m wsgiref.simple_server")
    assert code == 0 and "hf_decentral.run -m wsgiref.simple_server" in output


def test_a_flag_of_the_launcher_after_the_script_is_pointed_out(typed):
    code, output = typed("launch --machines 3 --address 127.0.0.1 --dry-run train.py --port 1 --elastic")
    assert code == 0 and output.count("goes to the script") == output.count("--elastic goes to") == 1


@pytest.mark.python313
def test_a_dry_run_with_elastic_names_the_lighthouse_and_the_slots(typed):
    code, output = typed("launch --machines 3 --elastic --address 192.0.2.1 --optim dsgd --dry-run train.py")
    assert code == 0 and "hf-decentral lighthouse --bind 192.0.2.1:29510" in output
    assert "DECENTRAL_SLOT=2 DECENTRAL_SLOTS=3" in output
    assert output.count("hf_decentral.run --optim dsgd train.py") == 3


def test_elastic_without_torchft_is_refused_before_a_machine_is_set_up(typed, monkeypatch):
    monkeypatch.delitem(sys.modules, "torchft._torchft", raising=False)
    monkeypatch.setitem(sys.modules, "torchft", None)
    monkeypatch.setattr("hf_decentral.launch.job.launcher.MachineGroup", None)  # any login would fail
    code, output = typed("launch --setup --ssh 127.0.0.1 --ssh-command false --elastic train.py")
    assert code == 2 and "torchft" in output


@pytest.mark.parametrize(
    ("named", "in_script", "expected"),
    [
        ({}, {}, ("allreduce", "auto")),
        ({"averaging": "int8"}, {}, ("allreduce", "int8")),
        ({}, {"averaging": "plain"}, ("allreduce", "plain")),
        ({"topology": "ring"}, {}, ("ring", "plain")),
        ({}, {"topology": "ring"}, ("ring", "plain")),
        ({}, {"topology": "allreduce"}, ("allreduce", "plain")),
        ({}, {"algorithm": "dpsgd"}, (resolve_settings({"algorithm": "dpsgd"}, {}).topology, "plain")),
        ({}, {"optim": "accumadam"}, ("aer", "plain")),
    ],
)
def test_the_default_yields_to_whatever_is_named(monkeypatch, tmp_path, named, in_script, expected):
    from hf_decentral.trainer.arguments import DecentralizedTrainingArguments, resolve_training_settings

    for name, value in settings.make_settings_environment(named).items():
        monkeypatch.setenv(name, value)
    run = resolve_training_settings(DecentralizedTrainingArguments(output_dir=str(tmp_path), **in_script))
    assert (run.topology, run.averaging) == expected


def test_flags_come_before_the_environment_and_the_file(monkeypatch, tmp_path):
    (tmp_path / "run.yaml").write_text("topology: ring\naccum: 2\nhosts: [2, 1]\norder: atc\n")
    monkeypatch.setenv("DECENTRAL_CONFIG", str(tmp_path / "run.yaml"))
    monkeypatch.setenv("DECENTRAL_ACCUM", "8")
    named = settings.merge_settings_sources({"topology": "aer"})
    assert named == {"topology": "aer", "accum": "8", "hosts": "2,1", "order": "atc"}


def test_gpus_are_counted_with_stand_ins(monkeypatch):
    monkeypatch.delenv("ACCELERATE_USE_CPU", raising=False)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 3)
    monkeypatch.setattr(torch.cuda, "get_device_name", ["A100", "A100", "T4"].__getitem__)
    gpus = devices.find_gpus()
    assert (devices.choose_num_processes(None, 3), devices.choose_num_processes(None, 0)) == (3, 1)
    assert devices.describe_devices(replace(FIRST, gpus=gpus, processes=3)) == "2 x A100, 1 x T4"
    with pytest.raises(SettingsError, match="--processes 4 .* 3 GPUs"):
        devices.choose_num_processes(4, 3)
    monkeypatch.setenv("ACCELERATE_USE_CPU", "true")
    assert devices.find_gpus() == []


def test_unequal_gpus_pass_but_not_a_mix_with_cpus_nor_with_elastic():
    first, other = replace(FIRST, gpus=["T4"]), replace(OTHER, gpus=["A100"] * 2, processes=2)
    assert not problems(other, first=first)
    assert re.search(r"beta \(192.0.2.2\).* 2 GPUs.*alpha \(192.0.2.1\)", problems(other))
    assert "--processes 1 on every machine" in problems(other, replace(OFFER, elastic=True), first)


def test_another_version_is_named_unless_it_is_allowed():
    other = replace(OTHER, host="be\x1b]0;ta", program=replace(PROGRAM, versions={"torch": "2.9.1"}))
    assert "be\\x1b]0;ta (192.0.2.2) has torch 2.9.1.\n  Expected torch 2.13.0" in problems(other)
    assert not problems(other, replace(OFFER, allowed=["versions"]))


def test_a_path_is_not_taken_from_another_machine():
    assert not problems(OTHER, replace(OFFER, settings={"topology": "auto"}))
    assert "has no write_cluster" in problems(OTHER, replace(OFFER, settings={"write_cluster": "a.json"}))
    announced = {"write_cluster": "a.json", "cluster": "b.json", "accum": "2"}
    assert settings.combine_settings(announced, {"cluster": "own.json"}) == {
        "cluster": "own.json",
        "accum": "2",
    }


def test_configuration_files_are_compared_but_not_their_line_endings(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    programs = []
    for content in (b"lr: 1\n", b"lr: 1\r\n", b"lr: 2\n"):
        (tmp_path / "sft.yaml").write_bytes(content)
        programs.append(
            build_script_description(LaunchOptions(["train.py", "--config=sft.yaml"], machines=2))
        )
    first = replace(FIRST, program=programs[0])
    offer = replace(OFFER, allowed=["versions"])
    assert not problems(replace(OTHER, program=programs[1]), offer, first)
    assert "the file sft.yaml" in problems(replace(OTHER, program=programs[2]), offer, first)


@pytest.mark.parametrize(
    ("address", "problem", "advice"),
    [
        ("192.0.2.2", addresses.NO_ROUTE, "Add a route or a VPN"),
        ("192.0.2.2", STALLS, "Lower the MTU"),
        ("127.0.0.1", addresses.REFUSED, "join at the address"),
    ],
)
def test_each_broken_link_has_its_advice(address, problem, advice):
    links = {"a": {"b": ConnectionTestResult(problem)}, "b": {"a": ConnectionTestResult("", address)}}
    assert advice in problems(replace(OTHER, address=address), links=links)


def test_only_well_formed_messages_are_read():
    check = ConnectionTestRequest("a", "1", [FIRST, OTHER], ["b"])
    line = messages.encode(check)
    assert messages.decode(line.encode()) == check
    changed = [line.replace("40001", new) for new in ('"port"', "1.5", "null", "[]")]
    for bad in (
        *changed,
        line[:50],
        line.replace('"cores"', '"kores"'),
        "[]",
        '{"Machine": {}}',
        "[" * 100_000,
    ):
        assert messages.decode(bad.encode()) is None


def test_a_message_may_name_a_folder_that_is_not_in_utf8():
    request = messages.JoinRequest("a", replace(FIRST, folder="/caf\udce9"), "127.0.0.1")
    assert messages.decode(messages.encode(request).encode()) == request


def test_endpoints():
    found = addresses.parse_endpoints("alpha,192.0.2.1:5,[2001:db8::1]")
    assert found == [("alpha", 29400), ("192.0.2.1", 5), ("2001:db8::1", 29400)]
    assert addresses.parse_endpoints(addresses.format_endpoints(found)) == found


def test_the_cause_is_preferred_to_its_consequences():
    output = (
        "50%|##\r60%|###\n[rank1]: Traceback (most recent call last):\n[rank1]:   x\n[rank1]: KeyError: 1\n"
    )
    cause = WorkerFailureNotice("b", "", ProcessExitInfo("worker 1", 1, output).get_output_excerpt())
    assert cause.output == "Traceback (most recent call last):\n  x\nKeyError: 1"
    consequence = WorkerFailureNotice("a", "", "", is_consequence=True)
    assert find_root_failure([consequence, cause]) is cause and find_root_failure([consequence]) is None
    assert "memory" in ProcessExitInfo("worker 0", -9, "").describe()


def test_a_killed_workers_output_is_not_presented_as_the_cause():
    killed = ProcessExitInfo("worker 0", -9, "a warning\n")
    assert killed.describe().endswith("memory ran out. Its last output, which may be unrelated")
    assert ProcessExitInfo("worker 0", -9, "\n").describe().endswith("memory ran out")
    assert ProcessExitInfo("worker 0", 1, "KeyError: 1\n").describe().endswith("status 1")


FAILING = """
import os, sys
from hf_decentral.features.elastic.quorum import HostStatus, NextGroupPlan, find_checkpoint_overwrite_error
from hf_decentral.errors import *
host = HostStatus("", 0, 1, saved=5)
shorten_duplicate_error(0, duplicate := DataError("a", "b", "c"))
raise eval(os.environ["ERROR"])
"""
# Whether each is a consequence, and whether it is permanent.
ERRORS = {
    "PeerLost('no checkpoint', 'b', 'c', (), 0)": (True, False),
    "RuntimeError('[gloo/transport/tcp/pair.cc:547] Read error')": (True, False),
    "OSError('the Hub: Connection closed by peer')": (False, False),
    "SystemExit('SettingsError (worker 0): PeerLost')": (False, False),
    "SettingsError('a' + 40 * '\\nline', 'b', 'c')": (False, True),
    "find_checkpoint_overwrite_error(NextGroupPlan([host], host, [], []))": (False, True),
    "CheckpointError('the run would start at step', 'b', 'c')": (False, False),
    "duplicate": (True, True),
}


@pytest.mark.processes
def test_a_workers_error_is_judged_by_its_class_whatever_it_prints(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.executable", warm.PYTHON)
    warm.ensure_server()
    (script := tmp_path / "failing.py").write_text(FAILING)
    ranks = [{"RANK": str(k), "LOCAL_RANK": str(k), "ERROR": error} for k, error in enumerate(ERRORS)]
    workers = LocalWorkerProcesses(ranks, ["hf_decentral.run", str(script)], {})
    try:
        wait_until(workers.have_ended)
        exits = sorted(workers.poll(), key=lambda end: end.process)
    finally:
        workers.kill()
    assert [(end.is_consequence, end.is_permanent) for end in exits] == [*ERRORS.values()], exits


def test_an_error_is_shown_without_the_frames_that_run_the_script():
    runner = '  File "<frozen runpy>", line 8\n  File "/lib/hf_decentral/run.py", line 8\n    main()\n'
    runner += '  File "/lib/hf_decentral/script_patches/__init__.py", line 9\n    exec()\n'
    start, own = "Traceback (most recent call last):\n", '  File "train.py", line 1\n    x[1]\nKeyError: 1'
    assert ProcessExitInfo("worker 0", 1, start + runner + own).get_output_excerpt() == start + own


@pytest.mark.exhaustive
@pytest.mark.processes
def test_one_machine_runs_on_a_terminal_with_all_its_cores(tmp_path):
    (tmp_path / "train.py").write_text(
        "import json, os\nprint('seen', json.dumps([os.isatty(2), os.environ['OMP_NUM_THREADS']]))\n"
        "os._exit(0)"
    )
    # Only a new interpreter shows what the launcher imports.
    code = (
        "import atexit, gc, sys\nfrom hf_decentral.cli import main\n"
        "gc.disable(), atexit.register(gc.freeze)\n"  # searching torch for garbage takes a second
        "atexit.register(lambda: print('imported', [*{'accelerate', 'transformers'} & {*sys.modules}]))\n"
        "main()"
    )
    line = "launch --machines 1 --address 127.0.0.1 --port 0 train.py"
    environment = {name: value for name, value in os.environ.items() if name != "OMP_NUM_THREADS"}
    reader, writer = pty.openpty()
    streams = {"stdin": subprocess.DEVNULL, "stdout": writer, "stderr": writer}
    with subprocess.Popen(
        [sys.executable, "-c", code, *line.split()], cwd=tmp_path, env=environment, **streams
    ) as run:
        os.close(writer)
        output = b""
        with suppress(OSError):
            while data := os.read(reader, 4096):
                output += data
    os.close(reader)
    assert run.returncode == 0, output
    assert f"seen {json.dumps([True, str(devices.count_cores())])}\r\n" in output.decode()
    assert "imported []" in output.decode()


def test_a_port_with_another_program_is_no_run(typed):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        stock = torch.distributed.TCPStore(
            "127.0.0.1", port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()
        )
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("hf_decentral.launch.cluster.rendezvous.SILENT_BEFORE_TRAINING", 0.5)
            code, output = typed(f"launch --join 127.0.0.1:{stock.port} --key {KEY} train.py")
    assert code == 2 and "offers no run" in output


def test_fixed_speeds_must_fit_the_machines_or_their_workers():
    machines = [replace(FIRST, processes=2), OTHER]
    for fitting in ("", "speed", "3,1", "3,3,1"):
        assert not list(checks.find_balance_flag_errors(fitting, machines))
    (error,) = checks.find_balance_flag_errors("4,3,2,1", machines)
    assert isinstance(error, SettingsError) and "4,3,2,1" in str(error)


@pytest.mark.parametrize(
    ("repeat_seconds", "other_token", "join", "offered"),
    [(7.0, "", "", 5), (7.0, "y", "", 5), (95.0, "", "", 8), (7.0, "x", "", 8), (7.0, "", "alpha:1", 8)],
    ids=["lost", "another replica", "slow steps", "both have it", "ranks change"],
)
def test_the_resume_line_names_the_checkpoint_that_takes_less_time(
    repeat_seconds, other_token, join, offered
):
    notices = {"a": CheckpointNotice("a", "step-8", 8, 1, True, "", "step-5", repeat_seconds, 100.0, "x")}
    if other_token:
        notices["b"] = replace(notices["a"], sender="b", token=other_token)
    options = LaunchOptions(["train.py"], machines=None if join else 2, join=join, key=KEY)
    text = describe_checkpoints(notices, {"a": FIRST, "b": OTHER}, OFFER, options)
    assert f"HF_DECENTRAL_RESUME=step-{offered} " in text

"""``status``, ``logs``, ``attach`` and ``stop``, and the flags that limit a rental, through real ssh."""

import json
import os
import re
import shlex
import signal
import time

import pytest

from hf_decentral.errors import SettingsError
from hf_decentral.launch.options import LaunchOptions, parse_duration
from hf_decentral.launch.remote.agent.records import StoredRun
from tests.launch.detached_runs import LAUNCH, wait_for_the_end_on
from tests.launch.images import mount_empty_disk
from tests.launch.rig import Machines, needs_namespaces, needs_sshd, repeat_until_logged_in, wait_until
from tests.launch.worker_scripts import TRAINS

pytestmark = [needs_namespaces, needs_sshd, pytest.mark.processes]
EVENTS = "runs/a/runs/today/events.out.tfevents.1.beta.1.0"
SAVES_ELSEWHERE = """
model.save_pretrained("merged")
Path("results.json").write_text("real")
volume = os.environ["VOLUME"]
model.save_pretrained(f"{volume}/large")
torch.save(model.state_dict(), f"{volume}/best.pt")
"""


@pytest.fixture
def machines(tmp_path):
    with Machines(tmp_path, 2, "50mbit") as machines:
        (machines.folders[0] / "train.py").write_text(TRAINS)
        yield machines


def run(machines, line, status=0):
    verb, _, arguments = line.partition(" ")
    command = machines.launch(0, arguments, verb)
    assert command.end() == status, command.output
    return command.output


def ask_status(machines, flags, status=0):
    command = repeat_until_logged_in(lambda: machines.launch(0, flags, "status"))
    assert command.end() == status, command.output
    return command.output


def read_latest(machines):
    return json.loads(ask_status(machines, "--json"))["runs"][0]


def test_a_detached_run_is_watched_and_collected_by_its_id(machines, tmp_path):
    (local, remote), (server,) = machines.folders, machines.rent_with_own_homes()
    (volume := tmp_path / "volume").mkdir()
    mount_empty_disk(server.process.pid, volume)
    (local / "after.py").write_text(SAVES_ELSEWHERE)
    (local / "results.json").write_text("of a trial")
    (remote / ".hold3").touch()
    flags = f"{LAUNCH} --detach --env VOLUME={volume} --on-finish 'echo >>stopped'"
    launch = machines.launch_by_ssh(f"{flags} train.py --logging_steps 1")
    assert launch.end() == 0, launch.output
    run_id = launch.expect(r"The run is training.* attach (\w+)")

    logs = machines.launch(0, f"-f {run_id}", "logs")
    logs.expect("step 3")
    os.killpg(logs.process.pid, signal.SIGINT)
    assert logs.end() in (0, 130) and "Traceback" not in logs.output
    wait_until(lambda: read_latest(machines)["step"] >= 2)
    latest = read_latest(machines)
    assert (latest["id"], latest["state"], latest["total_steps"]) == (run_id, "running", 4)
    assert 2 < latest["loss"] < 3 and latest["seconds"] > 0 and latest["not_downloaded"]
    assert re.search(rf"(?s){run_id} +running +\d/4 .*not safe yet", ask_status(machines, "--check", 1))
    machines.cut(1)
    assert re.search(
        f"(?s)unknown.*{machines.address(1)} cannot be reached", run(machines, "status --check", 1)
    )
    machines.allow_only_ssh(1)

    (remote / EVENTS).parent.mkdir(parents=True)
    (remote / EVENTS).write_text("first")
    attached = machines.launch(0, "", "attach")
    wait_until((local / EVENTS).exists)
    (remote / EVENTS).write_text("first, second")
    (remote / ".hold3").unlink()
    assert attached.end() == 0 and "It is safe" in attached.output, attached.output
    assert (local / EVENTS).read_text() == "first, second"
    assert (local / "results.json").read_text() == "real" and (local / "merged/config.json").exists()
    assert [path.read_text() for path in local.glob(".hf-*/*/replaced/results.json")] == ["of a trial"]
    assert all(list(local.rglob(name)) for name in ("volume/large/model.safetensors", "volume/best.pt"))
    assert re.search(f"(?s){run_id} +finished +4/4.*It is safe", ask_status(machines, "--check"))

    machines.power_off(1)
    assert "step 4" in run(machines, "logs") and "has ended" in run(machines, f"attach {run_id}")
    assert (local / "stopped").read_text() == "\n"
    assert "absent" in run(machines, "logs absent", 2)


@pytest.mark.exhaustive
@pytest.mark.parametrize("flags", [f"{LAUNCH} --detach", "--setup"])
def test_stop_saves_and_downloads_and_can_be_repeated(machines, flags):
    machines.rent_with_own_homes()
    (hold := machines.folders[1] / ".hold1").touch()
    machines.launch_by_ssh(f"{flags} train.py --max_steps 1000000 --save_strategy no").expect("step 1\n")
    impatient = machines.launch(0, "", "stop")
    impatient.expect("waiting for the workers to save")
    impatient.process.kill()
    repeated = machines.launch(0, "", "stop")
    repeated.expect("Stopping the run")
    time.sleep(1)  # for its signal, which must not end the save
    hold.unlink()
    assert repeated.end() == 0, repeated.output
    assert "has ended" in run(machines, "stop")
    output = repeated.output
    (checkpoint,) = machines.folders[0].glob("runs/a/checkpoint-*")
    assert f"HF_DECENTRAL_RESUME=runs/a/{checkpoint.name}" in output and "It is safe" in output, output
    assert read_latest(machines)["state"] == "stopped"
    assert [stored.has_ended_cleanly for stored in StoredRun.list_in(str(machines.folders[1]))] == [True]


@pytest.mark.exhaustive
def test_the_time_limit_stops_the_run_and_the_machine_stops_itself_while_the_laptop_is_off(
    machines, tmp_path
):
    # Only a terminal there knows the provider's key. It is vast.ai's, where a container's disk lasts.
    machines.home(1).mkdir()
    for name in (".bashrc", ".profile"):
        (machines.home(1) / name).write_text("export CONTAINER_API_KEY=of-the-provider\n")
    (local, remote), (server,) = machines.folders, machines.rent_with_own_homes()
    (in_memory := tmp_path / "memory").mkdir()
    mount_empty_disk(server.process.pid, in_memory)
    stopped = machines.home(1) / "stopped"
    stand_in = shlex.quote('echo "$CONTAINER_API_KEY" >>"$HOME/stopped"')
    line = (
        f"{LAUNCH} --detach --on-idle {stand_in} --idle-time 1s --time-limit 90s train.py --save_strategy no"
    )

    refused = machines.launch_by_ssh(f"{line} --output_dir {in_memory}/out")
    assert refused.end() == 2 and "would erase the results" in refused.output, refused.output
    assert not (remote / "train.py").exists()

    (remote / ".hold2").touch()
    launch = machines.launch_by_ssh(f"{line} --max_steps 1000000")
    assert launch.end() == 0, launch.output
    machines.power_off(0)
    (output,) = remote.glob(".hf-decentral/runs/*/output")
    wait_until(lambda: "reached its --time-limit" in output.read_text())
    assert not stopped.exists()
    (remote / ".hold2").unlink()
    wait_for_the_end_on(machines, 1)
    assert set(wait_until(lambda: stopped.exists() and stopped.read_text()).split()) == {"of-the-provider"}
    (machines.home(1) / ".cache/hf-decentral/idle/owner.json").unlink()  # a real stop would end the watcher

    machines.allow_only_ssh(0)
    assert "It is safe" in run(machines, "fetch") and list(local.glob("runs/a/checkpoint-*/optimizer.pt"))


def test_each_peer_needs_one_well_formed_address():
    def make_options(addresses, processes=0):
        flags = {"ssh": ["first", "second"], "setup": True, "processes": processes}
        return LaunchOptions(["train.py"], peer_address=addresses.split(","), **flags)

    for text in ("10.0.0.2", "pod.internal:2222", "[fd00::2]:22"):
        assert make_options(text).peer_address == [text]
    for text in ("", "a,b", "a b", "a:", "a:ssh", "a:0", "a:65536", "root@a", "ssh://a"):
        with pytest.raises(SettingsError, match=f"--peer-address is '{text}'"):
            make_options(text)
    with pytest.raises(SettingsError, match="with --processes 0"):
        make_options("10.0.0.2", processes=1)


def test_a_duration_needs_its_unit():
    assert [parse_duration("time_limit", text) for text in ("45s", "1.5H", "1h 30min")] == [45, 5400, 5400]
    for text in ("90", "0m", "-1h", "1:30", "1ms"):
        with pytest.raises(SettingsError, match="--time-limit"):
            parse_duration("time_limit", text)

"""``--processes 0``: rented machines train, and home may leave and return at any time."""

import os
import re
import shutil
import signal

import pytest

from benchmarks import sshd
from tests.launch.credentials import TOKEN
from tests.launch.detached_runs import LAUNCH, wait_for_the_end_on
from tests.launch.images import mount_empty_disk
from tests.launch.rig import Machines, needs_namespaces, needs_sshd
from tests.launch.worker_scripts import TRAINS

pytestmark = [needs_namespaces, needs_sshd, pytest.mark.processes]
OWN_KEY = "ssh-ed25519 AAAA the user's own"  # without a line break
SENDS = """
torch.distributed.all_reduce(torch.rand(1_000_000))
seen = os.environ.get("SSH_AUTH_SOCK", "") + os.environ["ALPHA"]
Path(f"runs/a/agent {args.process_index}").write_text(seen)
Path(f"runs/a/token {args.process_index}").write_text((os.environ["MY_TOKEN"] + args.hub_token)[::-1])
"""


def read_model(machines, folder="runs/a"):
    return (machines.folders[0] / folder / "model.safetensors").read_bytes()


@pytest.mark.exhaustive
def test_two_rented_machines_train_without_home_and_the_same_command_returns_to_them(tmp_path, monkeypatch):
    monkeypatch.setenv("MY_TOKEN", TOKEN)
    with Machines(tmp_path, 3, "50mbit") as machines:
        (home, first, _), _ = machines.folders, machines.rent_with_own_homes()
        (keys := machines.home(2) / ".ssh/authorized_keys").parent.mkdir()
        keys.write_text(OWN_KEY)
        with (tmp_path / "ssh_config").open("a") as file:
            file.write(f"ForwardAgent {tmp_path}/agent\n")
        machines.start(0, ["ssh-agent", "-D", "-a", f"{tmp_path}/agent"])
        (home / "train.py").write_text(TRAINS)
        (home / "after.py").write_text(SENDS)
        line = (
            f"{LAUNCH} --env ALPHA=64 --secret MY_TOKEN --averaging int4 --balance equal "
            f"--on-finish 'echo >>stopped' train.py --hub_token {TOKEN}"
        )

        machines.firewall(1, f"ip daddr {machines.address(2)} reject", hook="output")
        refused = machines.launch_by_ssh(line)
        assert refused.end() == 2 and f"cannot log in to {machines.address(2)}" in refused.output, (
            refused.output
        )
        assert keys.read_text().strip() == OWN_KEY and not list(first.glob("[!.]*"))

        assert "10.9.2.1 port" in refused.output  # its other address was tried too
        machines.allow_only_ssh(1)
        refused = machines.launch_by_ssh(f"--peer-address {machines.address(2)}:9 {line}")
        assert refused.end() == 2 and f"at {machines.address(2)} port 9 " in refused.output, refused.output

        undisturbed = machines.launch_by_ssh(f"--peer-address {machines.address(2)} {line}")
        undisturbed.expect("The run is on")
        before = [machines.network.read_sent_bytes(host) for host in range(3)]
        assert undisturbed.end() == 0 and "2 workers on 2" in undisturbed.output, undisturbed.output
        assert "key that is made for this run" in undisturbed.output and "It is safe" in undisturbed.output
        sent = [machines.network.read_sent_bytes(host) - before[host] for host in range(3)]
        assert sent[0] < 1_000_000 and min(sent[1:]) > 4_000_000  # home only asks for output and files
        assert [(home / f"runs/a/agent {rank}").read_text() for rank in (0, 1)] == ["64", "64"]
        assert [(home / f"runs/a/token {rank}").read_text()[::-1] for rank in (0, 1)] == [TOKEN * 2] * 2
        assert TOKEN not in undisturbed.output
        assert (home / "runs/a/checkpoint-4/decentral_owed_1.pt").exists() and (home / "stopped").exists()
        shutil.move(home / "runs", tmp_path / "undisturbed")
        (home / "stopped").unlink()

        (first / ".hold3").touch()
        killed = machines.launch_by_ssh(line)
        killed.expect("Fetched .* runs/a/checkpoint-2")
        killed.process.kill()
        other = machines.launch_by_ssh(f"{line} --seed 1")
        assert other.end() == 2 and "A run is active" in other.output, other.output
        other = machines.launch_by_ssh("--setup train.py")
        assert other.end() == 2 and "A run is active" in other.output, other.output
        cleaner = machines.launch_by_ssh("--yes", "clean")
        assert cleaner.end() == 2 and "has a run that is active" in cleaner.output, cleaner.output

        closed = machines.launch_by_ssh(line)
        closed.expect("(?s)Attaching.*step 3")
        closed.process.send_signal(signal.SIGHUP)
        assert closed.end() == 143 and "The run continues on" in closed.output, closed.output
        assert "hf-decentral-run-" in keys.read_text()
        (run_key,) = machines.home(1).glob(".ssh/*/key")  # not in the cache, whose volume may ignore chmod
        assert run_key.read_bytes() != (tmp_path / "user").read_bytes()
        stored = [keys, *keys.parent.iterdir(), *tmp_path.glob("*/.hf-decentral/**/*.json")]
        assert not [path for path in stored if TOKEN in path.read_text()]
        ssh = ["ssh", "-F", str(run_key.with_name("config")), machines.address(2)]
        for words, refusal in (
            (["id"], "only starts the run"),
            (["-W", f"{machines.address(2)}:{sshd.PORT}"], "administratively prohibited"),
        ):
            client = machines.start(1, [*ssh, "-oLogLevel=INFO", *words])
            assert client.end() != 0 and refusal in client.output, client.output
        (first / ".hold3").unlink()
        wait_for_the_end_on(machines, 1)
        assert keys.read_text().strip() == OWN_KEY and not run_key.exists()
        assert list(keys.parent.iterdir()) == [keys]

        last = machines.launch_by_ssh(line)
        assert last.end() == 0 and "has ended" in last.output, last.output
        assert len(re.findall("(?m)^step 1$", last.output)) == 1 and (home / "stopped").read_text() == "\n"
        assert read_model(machines) == read_model(machines, tmp_path / "undisturbed/a")


@pytest.mark.exhaustive
def test_one_rented_machine_survives_a_cut_and_its_run_resumes_on_another(tmp_path):
    with Machines(tmp_path, 2, "50mbit") as machines:
        (home, far), _ = machines.folders, machines.rent_with_own_homes()
        (home / "train.py").write_text(TRAINS)
        ssh = f"{sshd.make_client_command(tmp_path)} -oServerAliveInterval=1 -oServerAliveCountMax=2"
        quick = f"--ssh-command '{ssh}'"
        line = f"{quick} {LAUNCH} --on-finish 'exit 7' train.py --max_steps 6 --save_total_limit 1"
        (far / ".hold3").touch()
        (far / ".hold5").touch()
        first = machines.launch_by_ssh(line)
        first.expect("Fetched .* runs/a/checkpoint-2")
        assert {own.rpartition(":")[0] for own in machines.listeners(1)} == {"127.0.0.1", machines.address(1)}
        machines.cut(0)
        first.expect("was lost, which does not stop the run")
        (far / ".hold3").unlink()
        machines.allow_only_ssh(0)
        first.expect("(?s)answers again.*step 5")
        os.killpg(first.process.pid, signal.SIGINT)
        first.expect("waiting for the workers to save")
        (far / ".hold5").unlink()
        assert first.end() == 130 and "--on-finish was not run" in first.output, first.output
        assert re.search(
            r"HF_DECENTRAL_RESUME=runs/a/checkpoint-\d .*--processes 0 --on-finish", first.output
        )
        assert len(list(home.glob("runs/a/checkpoint-*"))) == 1  # the earlier ones were rotated here too
        assert [b"exit 7" in path.read_bytes() for path in far.rglob("run.json")] == [False]

        shutil.rmtree(far)
        shutil.rmtree(machines.home(1) / ".cache")
        (home / "runs/a/model.safetensors").write_bytes(earlier := b"of an earlier run")
        (home / "runs/a/training_args.bin").touch()
        second = machines.launch_by_ssh(line)
        assert second.end() == 2 and "--on-finish ended with status 7" in second.output, second.output
        assert "step 1" not in second.output and "It is safe" in second.output
        assert read_model(machines) == (far / "runs/a/model.safetensors").read_bytes()
        assert [path.read_bytes() for path in home.glob(".hf-*/*/replaced/runs/a/model.*")] == [earlier]


LOOP = """
import os, sys, time, torch
from accelerate import Accelerator
accelerator = Accelerator()
model = torch.nn.Linear(2, 2)
model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
if "HF_DECENTRAL_RESUME" in os.environ:
    accelerator.load_state(os.environ["HF_DECENTRAL_RESUME"])
for step in range(2):
    accelerator.save_state(f"{sys.argv[2]}/state")
    while os.path.exists(f".hold{step}"):
        time.sleep(0.05)
print("resumes from", os.environ.get("HF_DECENTRAL_RESUME"))
"""


@pytest.mark.exhaustive
def test_a_loop_that_saves_to_one_name_outside_the_folder(tmp_path):
    with Machines(tmp_path, 2, "50mbit") as machines:
        (home, far), (server,) = machines.folders, machines.rent_with_own_homes()
        (tmp_path / "volumes").mkdir()
        mount_empty_disk(server.process.pid, tmp_path / "volumes")
        (home / "loop.py").write_text(LOOP)
        (far / ".hold0").touch()
        line = f"{LAUNCH} loop.py --output_dir {tmp_path}/volumes/out"
        first = machines.launch_by_ssh(line)
        first.expect("Fetched")
        (far / ".hold0").unlink()
        assert first.end() == 0 and first.output.count("Fetched") == 2, first.output
        (state,) = home.glob(".hf-decentral/*/1-*/**/volumes/out/state")
        assert not list(home.glob(".hf-decentral/*/replaced")) and not list(tmp_path.glob("volumes/*"))

        second = machines.launch_by_ssh(line, HF_DECENTRAL_RESUME="auto")
        assert second.end() == 0 and f"resumes from {state.relative_to(home)}" in second.output, second.output
        assert (far / state.relative_to(home) / "decentral.json").exists()

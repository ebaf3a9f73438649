"""A local machine that is not Linux, as far as Linux can imitate one."""

import json
import os
import platform
import shlex
import shutil
import subprocess
import sys

import pytest

from benchmarks import sshd
from hf_decentral.errors import LaunchError
from hf_decentral.launch.job.launcher import launch
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.remote.agent.files import find_rsync
from hf_decentral.launch.sync.upload.packages import InstalledPackages
from tests.launch import images
from tests.launch.rig import Machines, needs_namespaces, needs_sshd, repeat_until_logged_in, wait_until
from tests.launch.worker_scripts import TRAINS

PYTHON = os.path.join(sys.prefix, "bin/python")
MAC = """
import ctypes, os, platform, psutil, sys, sysconfig, urllib.request
sysconfig.get_config_vars()
sys.platform, platform.system, platform.machine = "darwin", lambda: "Darwin", lambda: "arm64"
ctypes.CDLL = lambda name: object()
for name in ("sched_getaffinity", "pidfd_open", "pipe2", "posix_fallocate", "fdatasync", "O_PATH", "waitid"):
    vars(os).pop(name, None)
"""
RUNS = MAC + "from hf_decentral.cli import main; main()"
LISTS = (
    MAC
    + """
import json
from hf_decentral.launch.sync.upload.packages import InstalledPackages
found = InstalledPackages(requested=["Replaced>=1"])
print(json.dumps([[own.name for own in found.packages], found.mac_builds, found.additions.dependencies]))
"""
)
WINDOWS = """
import platform, sys
platform.system = lambda: "Windows"
sys.modules.update(fcntl=None, termios=None, resource=None)
from hf_decentral.cli import main
for sys.argv[1:] in [[verb] for verb in sys.argv[1:]]:
    try:
        main()
    except SystemExit as end:
        print(end.code)
"""
OPENRSYNC = """#!/bin/sh
for word; do
    case $word in
        --version) printf 'openrsync: protocol version 29\\nrsync version 2.6.9 compatible\\n'; exit ;;
        -e | --from0 | --times | --executability | --timeout=* | --partial-dir=*) ;;
        --files-from=* | --ignore-times | --copy-links | --omit-dir-times | --backup | --backup-dir=*) ;;
        -*) echo "rsync: $word is not known to work on macOS"; exit 1 ;;
    esac
done
exec {rsync} --protocol=29 "$@"
"""


def write_openrsync(folder):
    """Write an rsync with the banner, flags and protocol of Apple's, and return a PATH that finds it."""
    folder.mkdir()
    (folder / "rsync").write_text(OPENRSYNC.format(rsync=shutil.which("rsync")))
    (folder / "rsync").chmod(0o755)
    return f"{folder}:{os.environ['PATH']}"


def install(site, name, requires=(), is_compiled=False, is_local=False):
    shutil.unpack_archive(images.write_wheel(site.parent, name, "1", {}, requires), site, "zip")
    info = site / f"{name}-1.dist-info"
    if is_compiled:
        (info / "WHEEL").write_text("Tag: cp312-cp312-macosx_14_0_arm64\n")
    if is_local:
        (info / "direct_url.json").write_text(json.dumps({"url": site.as_uri(), "dir_info": {}}))


def test_the_protocol_of_openrsync_is_not_taken_for_its_version(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", write_openrsync(tmp_path / "bin"))
    assert find_rsync().version == [2, 6]


def test_a_mac_that_would_train_is_refused(monkeypatch):
    monkeypatch.setattr(platform, "system", lambda: "Darwin")
    with pytest.raises(LaunchError, match=r"(?s)macOS.*--processes 0"):
        launch(LaunchOptions(["train.py"], machines=2))


@pytest.mark.processes
def test_windows_is_pointed_to_wsl2():
    verbs = ["launch", "status", "logs", "attach", "stop", "fetch", "clean", "demo", "--help"]
    done = subprocess.run([PYTHON, "-c", WINDOWS, *verbs], capture_output=True, text=True)
    assert done.stdout.split() == ["2"] * len(verbs) and done.stderr.count("WSL2") == len(verbs), done.stderr


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_macs_packages_are_listed_for_linux(tmp_path):
    site, on_linux = tmp_path / "site", 'linux-only>=1; sys_platform == "linux"'
    install(site, "tuner", [on_linux, "mlx; sys_platform == 'darwin'", "uninstalled"], is_compiled=True)
    for name in ("mlx", "pyobjc_core"):
        install(site, name, is_compiled=True)
    for name in ("extension", "replaced"):
        install(site, name, is_compiled=True, is_local=True)
    output = subprocess.check_output([PYTHON, "-c", LISTS], env=os.environ | {"PYTHONPATH": str(site)})
    names, builds, dependencies = json.loads(output)
    assert {"tuner", "mlx", "pyobjc-core", "extension", "replaced"} & set(names) == {"tuner"}
    assert builds == ["extension"] and on_linux in dependencies and "uninstalled" not in dependencies


def test_triton_beside_a_cpu_build_is_left_to_the_remote_torch(tmp_path, monkeypatch):
    for name, requires in {"torch": [], "triton": [], "kernels": ["triton>=0.5"]}.items():
        install(tmp_path / "site", name, requires)
    monkeypatch.syspath_prepend(tmp_path / "site")
    found = InstalledPackages()
    assert "triton" not in [own.name for own in found.packages]
    assert "triton>=0.5" in found.additions.dependencies


@pytest.mark.exhaustive
@needs_namespaces
@needs_sshd
@pytest.mark.processes
def test_a_mac_launches_follows_stops_and_cleans_a_run(tmp_path):
    (index := tmp_path / "index").mkdir()
    images.write_index(index)
    for name, requires in {"server": ["torch", "engine"], "engine": [], "on_linux": []}.items():
        images.write_wheel(index, name, "1", {f"{name}.py": ""}, requires)
    install(tmp_path / "site", "tuner", ["on_linux; sys_platform == 'linux'"], is_local=True)
    install(tmp_path / "site", "extension", is_compiled=True, is_local=True)
    variables = {"PATH": write_openrsync(tmp_path / "bin"), "PYTHONPATH": str(tmp_path / "site")}

    def start(line):
        without_proc = ["sh", "-c", 'mount -t tmpfs tmpfs /proc && exec "$@"', "sh"]
        return machines.start(0, [*without_proc, PYTHON, "-c", RUNS, *shlex.split(line)], **variables)

    def run(line):
        command = start(line)
        assert command.process.wait() == 0 and "Traceback" not in command.output, command.output
        return command.output

    with Machines(tmp_path, 2, "50mbit") as machines:
        local, remote, image = machines.folders[0], tmp_path / "it's $new", images.Image(tmp_path, index)
        image.install(image.python, "pip")
        image.rent(machines)
        remote.mkdir()
        (remote / ".hold3").touch()
        (local / "lib").mkdir()
        (local / "lib/data.py").touch()
        (local / "train.py").write_text(f"import lib.data, server, engine, on_linux{TRAINS}")
        ssh = [
            "--ssh",
            f"{machines.address(1)}:{remote}",
            "--ssh-command",
            sshd.make_client_command(tmp_path),
        ]
        line = f"launch {shlex.join(ssh)} --setup --processes 0"
        output = run(f"{line} --with server --detach train.py --max_steps 9999")
        assert "not sent: extension" in output and "Added engine==1, on-linux==1, server==1" in output, output

        attached = start("attach")
        attached.expect("Fetched .*checkpoint-2")
        attached.process.kill()
        wait_until(lambda: not machines.processes(0), "the end of its ssh clients")
        assert (status := repeat_until_logged_in(lambda: start("status"))).end() == 0, status.output
        assert "running" in status.output and "step 2" in run("logs")
        stopping = start("stop")
        stopping.expect("(?i)sav")
        (remote / ".hold3").unlink()
        assert stopping.end() == 0 and "It is safe" in stopping.output, stopping.output
        assert (local / "runs/a/checkpoint-2/model.safetensors").exists()

        assert "is up to date" in run(f"{line} --with server --dry-run train.py")
        assert "uninstall server" in run(f"{line} --dry-run train.py")
        (remote / "a 'b'.txt").write_text("later" * 10**6)  # more than a socket holds
        run("fetch \"a 'b'.txt\"")
        assert (local / "a 'b'.txt").stat().st_size == 5 * 10**6
        run("clean --yes")
        assert not image.environments

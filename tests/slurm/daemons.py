"""The first process of the test cluster's namespaces: it starts Slurm's daemons, and ends with its input.

The kernel then removes every process, link and mount of the cluster. Each node has a name and an address of
its own, and no route out. Its four GPUs are only counted, so the workers use CPUs.
"""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

STATE = Path("/run/slurm")
CONFIGURATION = STATE / "slurm.conf"
ADDRESSES = {"login": "10.78.0.1", "node1": "10.78.0.11", "node2": "10.78.0.12"}
NODES = list(ADDRESSES)[1:]
DEVICES = ("null", "zero", "full", "urandom")
SETTINGS = {
    "ClusterName": "tests",
    "SlurmctldHost": "login",
    "StateSaveLocation": STATE,
    "SlurmctldPidFile": STATE / "login.pid",
    "SlurmdPidFile": STATE / "%n.pid",
    "SlurmdSpoolDir": STATE / "%n",
    "SlurmdParameters": "config_overrides",
    "ProctrackType": "proctrack/linuxproc",  # as with cgroups, a signal reaches every process of a step
    "SelectType": "select/cons_tres",
    "SelectTypeParameters": "CR_CPU",
    "SchedulerParameters": "sched_interval=2,batch_sched_delay=0",
    "GresTypes": "gpu",
    "MailProg": "/bin/true",
    "MpiDefault": "none",
    "MinJobAge": 3600,
    # A loaded machine must not look like a broken node.
    "SlurmdTimeout": 0,
    "MessageTimeout": 100,
    "TCPTimeout": 60,
    "BatchStartTimeout": 300,
    "UnkillableStepTimeout": 600,
    "KillWait": 120,
    "NodeName": "node[1-2] CPUs=16 Gres=gpu:4",
    "PartitionName": "all Nodes=ALL Default=YES",
}


def call(line: str) -> None:
    subprocess.run(line.split(), stdin=subprocess.DEVNULL, stdout=sys.stderr, check=True)


def write_files(logs: Path) -> None:
    call("mount -t tmpfs -o mode=755 tmpfs /run")
    for folder in (STATE, Path("/run/munge")):
        folder.mkdir()
    settings = {"SlurmctldLogFile": logs / "login.log", "SlurmdLogFile": logs / "%n.log", **SETTINGS}
    CONFIGURATION.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    (STATE / "gres.conf").write_text("".join(f"Name=gpu File=/dev/{name}\n" for name in DEVICES))
    hosts = {"localhost": "127.0.0.1", **ADDRESSES}
    # Torch's store looks up the IPv6 form of its peers' addresses.
    lines = [f"{prefix}{address} {name}\n" for name, address in hosts.items() for prefix in ("", "::ffff:")]
    (STATE / "hosts").write_text("".join(lines))
    call(f"mount --bind {STATE}/hosts /etc/hosts")


def start_node(name: str) -> None:
    call(f"ip netns add {name}")
    call(f"ip link add to-{name} up master hub type veth peer name eth0 netns {name}")
    for words in (f"address add {ADDRESSES[name]}/24 dev eth0", "link set eth0 up", "link set lo up"):
        call(f"ip -n {name} {words}")
    call(f"nsenter --net=/run/netns/{name} unshare --uts {sys.executable} -IS {__file__} --node {name}")


def main(logs: Path) -> None:
    os.umask(0o022)  # munged refuses folders that others can write to
    os.environ["SLURM_CONF"] = str(CONFIGURATION)
    write_files(logs)
    socket.sethostname("login")
    for words in ("link set lo up", "link add hub up type bridge"):
        call(f"ip {words}")
    call(f"ip address add {ADDRESSES['login']}/24 dev hub")
    key = STATE / "munge.key"
    key.touch(0o600)
    key.write_bytes(os.urandom(128))
    call(f"munged --key-file={key} --log-file={STATE}/munge.log --seed-file={STATE}/munge.seed")
    call("slurmctld")
    for name in NODES:
        start_node(name)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # reaps the orphans
    print("started", flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    if sys.argv[1] == "--node":
        socket.sethostname(sys.argv[2])
        os.execvp("slurmd", ["slurmd"])
    main(Path(sys.argv[1]))

"""Start ``stock_script.py`` on two nodes with DeepSpeed's own launcher. Both are this machine."""

import os
import socket
import subprocess
from importlib import metadata
from pathlib import Path

from safetensors.torch import load_file

from tests import warm

SCRIPT = str(Path(__file__).with_name("stock_script.py"))
KEPT = ("PYTEST_", "WARM_", *warm.READ_BY_IMPORTS)
# As after ssh, a node's command has neither the launcher's settings in its environment, nor its launch file.
PDSH = """#!/bin/bash
while [ "$1" != -w ]; do shift; done
shift 2
unset ${!DECENTRAL_@} ${!ACCELERATE_@} PYTHON_HF_DECENTRAL_SETTINGS
echo "num_processes: 4" > launch.yaml
command="$*"
bash -c "${command//%n/0}" & first=$!
bash -c "${command//%n/1}" && wait $first
"""
LAUNCH_FILE = """
compute_environment: LOCAL_MACHINE
distributed_type: DEEPSPEED
deepspeed_config:
  deepspeed_hostfile: hostfile
  gradient_accumulation_steps: 1
  offload_optimizer_device: cpu
  zero3_init_flag: true
  zero_stage: {stage}
num_machines: 2
num_processes: 4
main_process_ip: 127.0.0.1
main_process_port: {port}
mpirun_config:
  decentral_topology: complete
  decentral_optim: accumadam
"""


def find_free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def launch(folder, model, words, **variables):
    """Run a launcher, and return its output after checking that it has saved a whole, trained model."""
    # Under `make versions`, DeepSpeed is installed beside another interpreter than this one.
    program = next(file for file in metadata.files("deepspeed") if file.name == "deepspeed").locate()
    runner = f'#!/bin/sh\nexec {warm.PYTHON} {program} "$@"\n'
    (folder / "bin").mkdir()
    for name, text in {"pdsh": PDSH, "ssh": "#!/bin/sh\n", "deepspeed": runner}.items():
        (folder / "bin" / name).write_text(text)
        (folder / "bin" / name).chmod(0o700)
    (folder / "hostfile").write_text("127.0.0.1 slots=2\n127.0.0.2 slots=2\n")
    # Accelerate writes the whole environment to a file.
    environment = {name: value for name, value in os.environ.items() if name.startswith(KEPT)}
    environment |= {
        "PATH": f"{folder}/bin:{os.environ['PATH']}",
        "HOME": str(folder),
        "HF_HOME": warm.HF_HOME,
    }
    environment |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}
    environment |= {"DS_ACCELERATOR": "cpu", **variables}
    done = subprocess.run(words, cwd=folder, env=environment, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr
    trained = load_file(folder / "result/model.safetensors")
    for name, weight in load_file(model / "model.safetensors").items():
        assert 0 < (trained[name] - weight).abs().max() < 0.02, name
    return done.stderr


def launch_with_accelerate(folder, model, kind, stage, **variables):
    (folder / "launch.yaml").write_text(LAUNCH_FILE.format(stage=stage, port=find_free_port()))
    words = [warm.PYTHON, "-m", "accelerate.commands.launch", "--config_file", "launch.yaml"]
    return launch(folder, model, [*words, SCRIPT, kind, str(model)], **variables)

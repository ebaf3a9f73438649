"""Run a framework's job on two nodes of two CPU workers, in a network namespace that has only loopback."""

import json
import os
import random
import subprocess
from pathlib import Path

from tests.clients.frameworks.configs import write_config

HERE = Path(__file__).parent
BUILD = HERE.parents[2] / "build"
NO_REPORTS = ("AXOLOTL_DO_NOT_TRACK", "DO_NOT_TRACK", "HF_HUB_DISABLE_TELEMETRY", "HF_HUB_OFFLINE")
# A framework calls these by name, and those of .venv would start workers that lack it.
LAUNCHERS = {"torchrun": "torch.distributed.run", "accelerate": "accelerate.commands.accelerate_cli"}
# Its processes end with the first node that fails.
ISOLATED = "unshare --user --map-root-user --net --uts --pid --mount-proc --kill-child bash -ec"
SLOW_LOOPBACK = "ip link set lo mtu 1500; tc qdisc add dev lo root tbf rate 10mbit burst 4kb latency 1s"
TWO_NODES = """
ip link set lo up
{shaping}
hostname localhost
trap "exit 1" USR1
for NODE in 0 1; do
    {command} > node$NODE.log 2>&1 || kill -USR1 $$ &
done
wait
"""


def write_inputs(folder):
    """Write a tiny Qwen2 whose tokens are bytes, and samples of equal lengths."""
    from tokenizers.pre_tokenizers import ByteLevel
    from transformers import Qwen2Config, Qwen2ForCausalLM, Qwen2Tokenizer, set_seed

    tokenizer = Qwen2Tokenizer({byte: k for k, byte in enumerate(sorted(ByteLevel.alphabet()))}, [])
    tokenizer.add_tokens(["<|im_start|>", "<|im_end|>"], special_tokens=True)
    tokenizer.save_pretrained(folder / "model")
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2, "num_key_value_heads": 2}
    set_seed(0)
    model = Qwen2ForCausalLM(Qwen2Config(vocab_size=288, num_hidden_layers=2, **sizes))
    model.save_pretrained(folder / "model")
    for stage, keys in {"sft": ["output"], "dpo": ["chosen", "rejected"]}.items():
        samples = [{key: draw_word() for key in ["instruction", "input", *keys]} for _ in range(160)]
        (folder / f"{stage}.jsonl").write_text("\n".join(map(json.dumps, samples)))
    columns = {"prompt": "instruction", "chosen": "chosen", "rejected": "rejected"}
    pairs = {"file_name": "dpo.jsonl", "ranking": True, "columns": columns}
    (folder / "dataset_info.json").write_text(json.dumps({"sft": {"file_name": "sft.jsonl"}, "dpo": pairs}))


def draw_word():
    return random.choice("abcdefghijklmnopqrstuvwxyz") * 8


def run_job(job, inputs, folder, variables, is_link_slow=False, **changed):
    programs = BUILD / job.framework / "bin"
    assert programs.exists(), "`make frameworks` installs the frameworks"
    (folder / "bin").mkdir(parents=True)
    for name, module in LAUNCHERS.items():
        (folder / "bin" / name).write_text(f'#!/bin/sh\nexec "{programs}/python" -m {module} "$@"\n')
        (folder / "bin" / name).chmod(0o700)
    if job.framework == "llamafactory":
        (folder / "bin/torchaudio.py").touch()  # it imports that, but reads no audio
    environment = dict.fromkeys(NO_REPORTS, "1") | {
        "PATH": f"{folder}/bin:{programs}:{os.environ['PATH']}",
        "PYTHONPATH": f"{HERE}/site:{folder}/bin",
        "PYTHONUNBUFFERED": "1",
        "HOME": str(folder),
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "DS_ACCELERATOR": "cpu",
        "ACCELERATE_TORCH_DEVICE": "cpu",
        "JOB_LIBRARY": job.library,
    }
    command = write_config(job, inputs, folder, **changed)
    script = TWO_NODES.format(command=command, shaping=SLOW_LOOPBACK if is_link_slow else "")
    ended = subprocess.run([*ISOLATED.split(), script], cwd=folder, env=environment | variables, timeout=500)
    assert not ended.returncode, "\n".join(log.read_text()[-8000:] for log in folder.glob("node*.log"))
    return folder

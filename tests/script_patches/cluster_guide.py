"""The files and commands that the guide to clusters shows."""

import shlex

import yaml

from tests.manual import ROOT, read_blocks

PAGE = "start/cluster.md"


def read_shell_commands(page):
    lines = "".join(read_blocks(page, "bash")).replace("\\\n", " ").splitlines()
    return [shlex.split(line, comments=True) for line in lines]


def read_sharding_block(library):
    """Return the lines that shard the model in the shipped file to which the guide sends such a job."""
    shipped = yaml.safe_load((ROOT / f"accelerate_configs/auto_{library}.yaml").read_text())
    lines = {name: shipped[name] for name in ("distributed_type", f"{library}_config")}
    return yaml.safe_dump(lines, sort_keys=False)


AUTO_BLOCK, DDP_FILE, COMPRESSION_BLOCK, GOSSIP_BLOCK = read_blocks(PAGE, "yaml")
TWO_LINES = "mpirun_config:\n  decentral_topology: auto\n"
FSDP_BLOCK = read_sharding_block("fsdp")
DEEPSPEED_BLOCK = read_sharding_block("deepspeed")
COMMANDS = read_shell_commands(PAGE)
LAUNCHES = [words for words in COMMANDS if words[:2] == ["accelerate", "launch"]]
EXAMPLE = (ROOT / "scripts/examples/train.py").read_text()
SHARDS_ON_CPUS = f"""
import os, sys
os.environ["DS_ACCELERATOR"] = "cpu"
if os.environ.get("ACCELERATE_USE_DEEPSPEED") == "true":
    import deepspeed
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # compiling it takes minutes
sys.path.append({str(ROOT)!r})
from tests.sharding import allow_fsdp_on_processors
(on_cpus := allow_fsdp_on_processors()).__enter__()
"""

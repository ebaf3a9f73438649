"""The files and commands that the guide to clusters shows."""

import shlex

from tests.manual import ROOT, read_blocks

PAGE = "cluster.md"
TWO_LINES, DDP_FILE, FSDP_BLOCK, DEEPSPEED_BLOCK, _ = read_blocks(PAGE, "yaml")
COMMANDS = [
    shlex.split(line)
    for block in read_blocks(PAGE, "bash")
    for line in block.replace("\\\n", " ").splitlines()
]
LAUNCHES = [words for words in COMMANDS if words[:2] == ["accelerate", "launch"]]
EXAMPLE = (ROOT / "scripts/examples/train.py").read_text()
SHARDS_ON_CPUS = f"""
import os, sys
os.environ["DS_ACCELERATOR"] = "cpu"
sys.path.append({str(ROOT)!r})
from tests.sharding import allow_fsdp_on_processors
(on_cpus := allow_fsdp_on_processors()).__enter__()
"""

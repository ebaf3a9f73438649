"""The files and commands that the guide to clusters shows."""

import shlex

from tests.manual import ROOT, read_blocks

PAGE = "start/cluster.md"
YES_BLOCK, NO_BLOCK, DDP_FILE, FSDP_BLOCK, DEEPSPEED_BLOCK = read_blocks(PAGE, "yaml")
BLOCKS = {"yes": YES_BLOCK, "no": NO_BLOCK}
TWO_LINES = YES_BLOCK.replace("  decentral_optim: accumadam\n", "")  # as in the shipped files
COMMANDS = [
    shlex.split(line, comments=True)
    for block in read_blocks(PAGE, "bash")
    for line in block.replace("\\\n", " ").splitlines()
]
LAUNCHES = [words for words in COMMANDS if words[:2] == ["accelerate", "launch"]]
VARIABLES = dict(zip(BLOCKS, (words[1:] for words in COMMANDS if words[0] == "export"), strict=False))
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

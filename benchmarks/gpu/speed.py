"""The part ``speed`` of ``make gpu``: each method's step on two nodes, and some costs on a GPU alone."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from functools import partial
from importlib.util import find_spec

from benchmarks.gpu.parts import UNSHAPED, Part, Result, make_environment
from hf_decentral.tools.bench.gpu_nodes import Nodes, do_runs_in_turn, interleave
from hf_decentral.tools.bench.namespaces import NamespaceHosts

MODELS = ("gpt2", "lora", "llama")
RATES = ("unshaped", "25gbit", "10gbit", "1gbit")
# By their names in `hf-decentral bench`. `auto` follows a change slowly, so each bandwidth gets its own run.
VARIANTS = {
    "none": "none",
    "ddp": "ddp",
    "bf16_hook": "ddp_bf16:25mb",
    "powersgd": "ddp_powersgd:4",
    "decent_dp": "decent_dp:complete",
    "gossip": "aer",
}
RUN_SECONDS = 90


def start_nodes(part: Part, hosts: NamespaceHosts, count: int, names: Sequence[str]) -> Nodes:
    size = "small" if part.is_small else "full"
    command = [sys.executable, "-m", "benchmarks.gpu.speed_worker", size, *names]
    commands = []
    environments = []
    for node in range(count):
        ranks = {
            "RANK": node,
            "GROUP_RANK": node,
            "WORLD_SIZE": count,
            "LOCAL_RANK": 0,
            "LOCAL_WORLD_SIZE": 1,
        }
        variables = {name: str(value) for name, value in ranks.items()}
        commands.append(hosts.wrap_command(node, command))
        environments.append(make_environment(hosts, node) | hosts.rendezvous_env_vars | variables)
    return Nodes(names[0], part.folder, commands, environments)


def run(part: Part) -> Iterator[Result]:
    methods = [*VARIANTS, *(f"auto-{rate}" for rate in RATES)]
    if find_spec("decent_dp") is None:
        methods.remove("decent_dp")
        if part.includes("gpt2-decent_dp"):
            yield Result("decent_dp", {}, "not run: `make install` installs it")
    alone = [f"{model}-alone" for model in MODELS]
    together = [f"{model}-{method}" for model in MODELS for method in methods]
    if not part.is_small:  # a virtual NCCL has no kernel that waits
        together.insert(0, "gpt2-waiting")
    run_seconds = part.get_seconds_left() if part.is_small else RUN_SECONDS
    with NamespaceHosts([UNSHAPED] * 2) as hosts:
        for count, names in ((1, alone), (2, together)):
            start = partial(start_nodes, part, hosts, count)
            chosen = list(filter(part.includes, names))
            runs = do_runs_in_turn(chosen, start, part.folder, run_seconds, part.deadline)
            for name, ending in interleave([runs], lanes=1):
                if ending.problem:
                    yield Result(name, {}, f"FAILED: {ending.problem}", ending.output)
                    continue
                for row, figures in ending.figures[0].items():
                    yield Result(row, figures, "ok" if figures else "not run: its bytes alone take too long")

"""The parts ``uses`` and ``loss`` of ``make gpu``: the package's scripts, launched as users do."""

from __future__ import annotations

import json
import math
import re
import shlex
import sys
import sysconfig
import time
from collections.abc import Generator, Iterator, Sequence
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.gpu.parts import ROOT, UNSHAPED, Part, Result, make_environment
from hf_decentral.tools.bench.gpu_nodes import Nodes, count_lanes, interleave
from hf_decentral.tools.bench.namespaces import NamespaceHosts

AER = "--config_file accelerate_configs/decentralized_aer.yaml"
EXAMPLE = "scripts/examples/train.py"
GPT2 = f"{AER} scripts/pretrain_gpt2.py --recipe scripts/recipes/gpt2_small_paper.yaml --cache_dir cache"
TRANSLATION = (
    f"{AER} scripts/finetune_translation.py --recipe scripts/recipes/transformer_base_paper.yaml "
    "--dataset_name bundled-en-de --dataset_config_name '' --cache_dir cache"
)
SMALL_GPT2 = (
    "--n_layer 1 --n_head 1 --n_embd 32 --block_size 32 --tokenizer bpe:512 --vocab_size 512 --compile false "
    "--max_steps 12 --warmup_steps 2 --eval_every 12 --eval_contexts 8 --log_every 4"
)
SMALL_TRANSLATION = (
    "--size tiny --vocabulary_size 512 --max_samples 400 --max_tokens 512 --max_steps 4 --max_eval_samples 8 "
    "--max_predict_samples 4 --generation_max_length 8 --tf32 false --dataloader_num_workers 0"
)
SUMMARY_FIGURES = ("device", "val_loss", "bleu", "meteor", "steps", "tokens")
LOSS_METHODS = {
    "ddp": "--topology allreduce --averaging plain",
    "int4": "--topology allreduce --averaging int4",
    "split": "--topology allreduce --averaging split",
    "aer": "--topology aer --averaging plain",
    "stream": "--topology complete --averaging 'stream(25,2)'",
}
# Their source is about 30M tokens of code and documentation, and comes with the package.
TEXT_LIBRARIES = ("torch", "sympy", "numpy", "pandas", "matplotlib", "networkx")
_ports = count(29500)


class Command(NamedTuple):
    """A command line, and what must hold after it.

    Attributes:
        line: the arguments of ``accelerate launch``, or with one node those of Python.
        prints: a pattern in the output of node 0.
        runs_kernel: whether AccumAdam's fused kernel must have run.
        seconds: after which it counts as hanging.
        gpu_gigabytes: what all its nodes take together.
    """

    name: str
    line: str
    nodes: int = 2
    prints: str = ""
    runs_kernel: bool = False
    seconds: float = 200
    gpu_gigabytes: float = 16


def run_command(part: Part, hosts: NamespaceHosts, command: Command) -> Generator[Result | None]:
    """Run a command on the first nodes, and yield its result."""
    if not part.get_seconds_left():
        yield Result(command.name, {}, "FAILED: it was out of time; raise --minutes")
        return
    arguments = shlex.split(command.line)
    lines = [[sys.executable, *arguments]]
    if command.nodes > 1:
        launch = [sys.executable, "-m", "accelerate.commands.launch", "--num_machines", str(command.nodes)]
        launch += ["--num_processes", str(command.nodes), "--main_process_ip", hosts.get_ip_address(0)]
        launch += ["--main_process_port", str(next(_ports))]
        arguments += ["--output_dir", command.name]
        lines = [[*launch, "--machine_rank", str(node), *arguments] for node in range(command.nodes)]
    lines = [hosts.wrap_command(node, line) for node, line in enumerate(lines)]
    environments = [make_environment(hosts, node) for node in range(command.nodes)]

    began = time.monotonic()
    with Nodes(command.name, part.folder, lines, environments) as nodes:
        ending = yield from nodes.wait(min(command.seconds, part.get_seconds_left()))
    if ending.problem:
        yield Result(command.name, {}, f"FAILED: {ending.problem}", ending.output)
        return

    output = nodes.logs[0].read_text("utf-8", "replace")
    figures = read_figures(part.folder / command.name, output) | {"seconds": time.monotonic() - began}
    has_kernel = "AccumAdam has compiled" in output and "AccumAdam steps without" not in output
    if not re.search(command.prints, output):
        yield Result(command.name, figures, f"FAILED: it did not print {command.prints!r}", output[-2000:])
    elif command.runs_kernel and not part.is_small and not has_kernel:  # virtual GPUs have no Triton
        yield Result(command.name, figures, "FAILED: AccumAdam's fused kernel did not run")
    else:
        yield Result(command.name, figures)


def read_figures(output_dir: Path, output: str) -> dict[str, Any]:
    if (output_dir / "summary.json").exists():
        summary = json.loads((output_dir / "summary.json").read_bytes())
        return {name: summary[name] for name in SUMMARY_FIGURES if name in summary}
    loss = re.search(r"Validation loss (\S+) \(guessing", output)
    return {"val_loss": float(loss[1])} if loss else {}


def run_commands(part: Part, commands: Sequence[Command], latency: float = 0.0) -> Iterator[Result]:
    """Run commands side by side, in a folder that has the files of ``hf-decentral init --all``."""
    for name in ("accelerate_configs", "scripts"):
        if not (part.folder / name).exists():
            (part.folder / name).symlink_to(ROOT / name)
    if commands:
        nodes = max(command.nodes for command in commands)
        with NamespaceHosts([UNSHAPED] * nodes, latency) as hosts:
            lanes = count_lanes(max(command.gpu_gigabytes for command in commands))
            yield from interleave((run_command(part, hosts, command) for command in commands), lanes)


def run_uses(part: Part) -> Iterator[Result]:
    gpt2 = f"{GPT2} --dataset bundled-prose --tokenizer bpe:8192 --batch_size 8 --global_batch_size 16"
    gpt2 += " --max_steps 40 --eval_contexts 32 --log_every 10"
    translation = f"{TRANSLATION} --vocabulary_size 8000 --max_steps 150 --warmup_steps 100 --max_tokens 8000"
    translation += " --max_eval_samples 200 --max_predict_samples 100 --generation_max_length 32"
    example = EXAMPLE
    if part.is_small:
        gpt2 += f" {SMALL_GPT2}"
        translation += f" {SMALL_TRANSLATION}"
        example += " --max_steps 12 --save_steps 6"
    commands = [
        Command(
            "gpt2-aer", f"{gpt2} --topology aer --averaging plain --fused_accumadam true", runs_kernel=True
        ),
        Command("gpt2-ddp", f"{gpt2} --topology allreduce --averaging plain"),
        Command("translation-aer", f"{translation} --optim_args fused=True", runs_kernel=True),
        Command("translation-ddp", f"{translation} --topology allreduce --averaging plain"),
        Command("readme-aer", f"{AER} {example}", 4, prints="4 workers on 4 machines gossip on aer"),
        Command("readme-auto", f"--config_file accelerate_configs/auto.yaml {example}", prints="2 machines"),
        Command("readme-accumadam", f"{AER} {example} --optim accumadam", prints="Optimizer: accumadam"),
        Command("accumadam-oracle", "-m benchmarks.gpu.accumadam_oracle", 1, "agrees", True),
        Command("doctor", "-m hf_decentral.cli doctor", 1),
    ]
    yield from run_commands(part, [command for command in commands if part.includes(command.name)])
    distant = [
        Command("distant-auto", f"--config_file accelerate_configs/auto.yaml {example} --max_steps 12"),
        Command("distant-accumadam", f"{AER} {example} --optim accumadam --max_steps 12"),
    ]
    yield from run_commands(
        part, [command for command in distant if part.includes(command.name)], latency=0.025
    )


def write_source_text(file: Path, is_small: bool) -> None:
    """Write the Python files of the standard library and of some installed ones, each as a document."""
    standard = Path(sysconfig.get_path("stdlib"))
    sources = sorted(standard.glob("*.py"))
    if not is_small:
        for library in TEXT_LIBRARIES:
            sources += sorted(Path(find_spec(library).origin).parent.rglob("*.py"))
    with file.open("w", encoding="utf-8") as documents:
        for source in sources:
            # The limit keeps generated tables from filling whole steps.
            text = source.read_text("utf-8", "ignore")[:100_000]
            documents.write(json.dumps({"text": text}) + "\n")


def run_loss(part: Part) -> Iterator[Result]:
    text = part.text or part.folder / "source.jsonl"
    if part.text is None:
        write_source_text(text, part.is_small)
    flags = f"--dataset {shlex.quote(str(text))} --tokenizer bpe:50257 --validation_fraction 0.02"
    flags += " --batch_size 16 --global_batch_size 32 --max_steps 612 --warmup_steps 100"
    flags += f" --eval_every 153 --eval_contexts 256 --log_every 17 --seed {part.seed}"
    if part.is_small:
        flags += f" {SMALL_GPT2}"
    prepare = Command("tokenize", f"{GPT2.removeprefix(AER)} {flags} --prepare_only", nodes=1)
    commands = [
        Command(name, f"{GPT2} {flags} {method}", seconds=math.inf, gpu_gigabytes=28)
        for name, method in LOSS_METHODS.items()
    ]
    if chosen := [command for command in commands if part.includes(command.name)]:
        yield from run_commands(part, [prepare])
        yield from run_commands(part, chosen)

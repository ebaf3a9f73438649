"""Measure scripts/examples/lora.py from the command to the saved adapter, between two emulated machines.

    python benchmarks/benchmark_remote.py [--parts PART ...] [--json FILE]

One machine accepts no connection and the other only ssh. Needs root, iproute2, nftables, sshd and peft.

    start    seconds and bytes up to the end of step 1, and later steps, beside one machine alone
    trips    round trips in a step: a tiny Llama on a long link, with the Trainer's defaults for DDP
    pace     a step of about a second at 100 Mbit/s, beside one machine alone
    step     a step that the link bounds (unquantized, rank 128), tunnelled and direct
    outage   the adapter after a cut link under --elastic, beside stock DDP's (SGD, no dropout)
    setup    what --setup adds to a later launch of an empty script, also with 20,000 unchanged files
    laptop   a later launch with --processes 0, until its script starts (the median of three)
    status   `hf-decentral status` after such a launch (the median of five)
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from statistics import median

# An import as `benchmarks.benchmark_remote` would not find this file's neighbours.
sys.path.insert(0, str(Path(__file__).resolve().parent))

import psutil
import sshd
import torch
from huggingface_hub import constants
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig, LlamaForCausalLM

import hf_decentral
from hf_decentral.errors import LaunchError, exit_without_traceback
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.tools.bench.launch import exit_on_signals
from hf_decentral.tools.bench.namespaces import QUEUE_SECONDS, NamespaceHosts
from hf_decentral.utils.files import write_json

SCRIPT = Path(__file__).resolve().parents[1] / "scripts" / "examples" / "lora.py"
TEXT = Path(hf_decentral.__file__).parent / "tools" / "text" / "tiny" / "text.txt"
VARIABLES = {
    "OMP_NUM_THREADS": "1",
    "ACCELERATE_USE_CPU": "true",
    "PYTHONUNBUFFERED": "1",
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_CACHE": constants.HF_HUB_CACHE,
}
WARMUP, CUT_AT = 3, 10  # steps
LONG_ROUND_TRIP = 0.2  # seconds
STEP_LINE = "{'loss'"
UNLIMITED = "100gbit"


@dataclass
class Output:
    lines: list[tuple[float, str]]  # with the seconds since the command
    seconds: float = 0.0  # until its exit

    @property
    def text(self) -> str:
        return "".join(line for _, line in self.lines)

    def find_times(self, start: str) -> list[float]:
        """Return the times of the lines that begin with ``start``."""
        return [seconds for seconds, line in self.lines if line.startswith(start)]


@dataclass
class Run:
    step_ends: list[float]  # of the logged steps, in seconds since the command
    seconds: float
    output: str
    adapter: torch.Tensor

    @property
    def step_seconds(self) -> float:
        """The time between two log lines in the second half, when format and shares are chosen."""
        return median(end - start for start, end in pairwise(self.step_ends[len(self.step_ends) // 2 :]))


@dataclass
class Pair:
    """A local machine and its remote ones, of which there is usually one."""

    hosts: NamespaceHosts
    folder: Path
    options: argparse.Namespace

    @property
    def remote_folders(self) -> dict[int, Path]:
        """The working folder of each remote host."""
        further = {host: self.folder / f"rented{host}" for host in range(2, self.hosts.hosts)}
        return {1: self.folder / "rented"} | further

    def set_firewall(self, host: int, *rules: str) -> None:
        chain = f"chain rules {{ type filter hook input priority 0; {'; '.join(rules)}; }}"
        command = ["nft", f"flush ruleset; table inet benchmark {{ {chain}; }}"]
        subprocess.run(self.hosts.wrap_command(host, command), check=True)

    def allow(self, *rules: str) -> None:
        """Drop all new connections but ssh's to the remote machines, unless ``rules`` decide first."""
        self.set_firewall(0, "iif lo accept", *rules, *sshd.FIREWALL, "drop")
        for host in self.remote_folders:
            self.set_firewall(
                host, "iif lo accept", *rules, *sshd.FIREWALL, f"tcp dport {sshd.PORT} accept", "drop"
            )

    def make_launch(self, *flags: str) -> list[str]:
        targets = [f"{self.hosts.get_ip_address(host)}:{path}" for host, path in self.remote_folders.items()]
        ssh = ["--ssh", ",".join(targets), "--ssh-command", sshd.make_client_command(self.folder)]
        return ["-m", "hf_decentral.cli", "launch", *ssh, *self.options.launch_flags.split(), *flags]

    def run(
        self, words: Sequence[str], on_step: Callable[[int], None] | None = None, last_step: int = 0
    ) -> Output:
        """Run Python on the first machine, with empty working folders on all."""
        for path in (self.folder / "home", *self.remote_folders.values()):
            shutil.rmtree(path, ignore_errors=True)
            path.mkdir()
        return self.run_again(words, on_step, last_step)

    def run_again(
        self, words: Sequence[str], on_step: Callable[[int], None] | None = None, last_step: int = 0
    ) -> Output:
        """Run Python on the first machine, with the working folders as they are.

        Args:
            last_step: if not 0, interrupt the run after this step, without a save.
        """
        began, output, step = time.monotonic(), Output([]), 0
        with subprocess.Popen(
            self.hosts.wrap_command(0, [sys.executable, *words]),
            cwd=self.folder / "home",
            env=os.environ | VARIABLES,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            for line in process.stdout or ():
                output.lines.append((time.monotonic() - began, line))
                if line.startswith(STEP_LINE):
                    step += 1
                    if on_step:
                        on_step(step)
                    if step == last_step:
                        interrupt_twice(process)
                if self.options.verbose:
                    print(f"{time.monotonic() - began:6.1f} {line}", end="", file=sys.stderr)
        output.seconds = time.monotonic() - began
        if process.returncode and not 0 < last_step <= step:
            print(output.text[-3000:], file=sys.stderr)
            raise LaunchError(
                f"a run exited with status {process.returncode}", "expected 0", "see its output above"
            )
        return output

    def train(self, launch: Sequence[str], flags: str, on_step: Callable[[int], None] | None = None) -> Run:
        """Run the script from the first machine, with Python's arguments ``launch`` before it."""
        words = [str(SCRIPT), f"--train_file={TEXT}", f"--model={self.options.model}"]
        words += ["--output_dir=out", "--logging_steps=1", "--disable_tqdm=true", *flags.split()]
        began = time.monotonic()
        output = self.run([*launch, *words], on_step)
        tensors = load_file(self.folder / "home/out/adapter_model.safetensors")
        adapter = torch.cat([tensors[name].flatten() for name in sorted(tensors)])
        return Run(output.find_times(STEP_LINE), time.monotonic() - began, output.text, adapter)


def interrupt_twice(process: subprocess.Popen[str]) -> None:
    """Press Ctrl-C twice, after which a launcher does not wait for its workers to save."""
    for _ in range(2):
        process.send_signal(signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            process.wait(1.5)


@contextmanager
def open_pair(
    options: argparse.Namespace,
    link: str,
    round_trip: float,
    loss: float = 0.0,
    uplink: str = "",
    queue_seconds: float = QUEUE_SECONDS,
) -> Iterator[Pair]:
    """Emulate two machines. With ``uplink``, the first one sends at that rate, and receives at ``link``."""
    # Its queue is outside the sender, as a modem's is. TCP keeps a queue in its own machine short.
    rates, uploads = ([link, uplink], [UNLIMITED] * 2) if uplink else ([link] * 2, [])
    with open_machines(options, NamespaceHosts(rates, round_trip / 2, loss, uploads, queue_seconds)) as pair:
        yield pair


@contextmanager
def open_machines(options: argparse.Namespace, hosts: NamespaceHosts) -> Iterator[Pair]:
    """Create the hosts, with an sshd on each but the first."""
    with tempfile.TemporaryDirectory() as name, hosts, ExitStack() as servers:
        pair = Pair(hosts, Path(name), options)
        pair.allow()
        sshd.make_client_command(pair.folder)
        for host in pair.remote_folders:
            servers.enter_context(serve_ssh(pair, host))
        yield pair


@contextmanager
def serve_ssh(pair: Pair, host: int) -> Iterator[None]:
    address = pair.hosts.get_ip_address(host)
    command = sshd.make_server_command(pair.folder, address, VARIABLES, ["LogLevel FATAL"])
    with subprocess.Popen(pair.hosts.wrap_command(host, command), start_new_session=True) as server:
        try:
            yield
        finally:
            # After Ctrl-C this machine would wait for the first until its timeout.
            for process in psutil.Process(server.pid).children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            server.terminate()


def measure_start(options: argparse.Namespace) -> dict[str, float]:
    tensors = list(AutoModelForCausalLM.from_pretrained(options.model).parameters())
    size, began = sum(tensor.nbytes for tensor in tensors), time.perf_counter()
    for tensor in tensors:
        compute_tensor_checksum(tensor)
    figures = {"model, MB": size / 1e6, "checksums, GB/s": size / (time.perf_counter() - began) / 1e9}
    with open_pair(options, options.link, options.round_trip) as pair:

        def count_bytes(step: int) -> None:
            if step == 1:
                figures["sent by the end of step 1, with link tests, MB"] = (
                    pair.hosts.read_sent_bytes(0) / 1e6
                )

        flags = f"--max_steps={options.steps} --per_device_train_batch_size={options.batch_size}"
        pair.train([], "--max_steps=1 --block_size=8")  # so that both find the libraries in the page cache
        runs = {
            "alone": pair.train([], flags),
            "tunnelled": pair.train(pair.make_launch(), flags, count_bytes),
        }
    for name, run in runs.items():
        figures[f"{name}: command to step 1, s"] = run.step_ends[0]
        figures[f"{name}: step, s"] = run.step_seconds
        figures[f"{name}: command to saved adapter, s"] = run.seconds
    return figures


def measure_trips(options: argparse.Namespace) -> dict[str, float]:
    with open_pair(options, "100mbit", LONG_ROUND_TRIP) as pair:
        pair.allow("accept")
        tokenizer, folder = AutoTokenizer.from_pretrained(options.model), pair.folder / "tiny"
        sizes = {"hidden_size": 8, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
        for part in (tokenizer, LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), **sizes))):
            part.save_pretrained(folder)
        every = options.logging_steps
        flags = f"--model={folder} --block_size=4 --ddp_find_unused_parameters=true"
        flags += f" --logging_steps={every} --max_steps={max(20, 4 * every)}"
        route = [] if "--no-tunnel" in options.launch_flags else ["--tunnel"]
        alone, both = (pair.train(own, flags).step_seconds / every for own in ([], pair.make_launch(*route)))
    return {"alone: step, s": alone, "two: step, s": both, "round trips": (both - alone) / LONG_ROUND_TRIP}


def measure_pace(options: argparse.Namespace) -> dict[str, float]:
    every = options.logging_steps
    flags = f"--per_device_train_batch_size={options.pace_batch_size}"
    flags += f" --logging_steps={every} --max_steps={max(20, 4 * every)}"
    with open_pair(options, "100mbit", options.round_trip) as pair:
        alone, both = (pair.train(own, flags).step_seconds / every for own in ([], pair.make_launch()))
        # The emulated machines share a processor's caches and memory, which real ones would not.
        with tempfile.TemporaryDirectory() as name, ThreadPoolExecutor() as pool:
            twins = pool.map(lambda own: own.train([], flags), (pair, replace(pair, folder=Path(name))))
            beside = max(run.step_seconds for run in twins) / every
    return {
        "alone: step, s": alone,
        "alone, beside another such run: step, s": beside,
        "tunnelled: step, s": both,
        "ratio to alone": both / alone,
        "ratio to alone, beside another": both / beside,
    }


def measure_step(options: argparse.Namespace) -> dict[str, float]:
    figures = {}
    flags = "--max_steps=9 --lora_rank=128 --block_size=8 --per_device_train_batch_size=1"
    for link in options.step_links:
        # Without netem, delayed frames pass through this process, which cannot carry a fast link.
        round_trip = 0.0 if link.endswith("gbit") else options.round_trip
        with open_pair(options, link, round_trip) as pair:
            pair.allow("accept")
            for name, route in (("direct", "--no-tunnel"), ("tunnelled", "--tunnel")):
                launch = pair.make_launch(route, "--averaging=plain", "--balance=equal")
                figures[f"{name} at {link}, {1000 * round_trip:g} ms: step, s"] = pair.train(
                    launch, flags
                ).step_seconds
    return figures


def measure_outage(options: argparse.Namespace) -> dict[str, float]:
    flags = f"--max_steps={options.outage_steps} --optim=sgd --learning_rate=0.02 --disable_dropout"
    flags += " --per_device_train_batch_size=2"
    with open_pair(options, options.link, options.round_trip) as pair:
        repair = threading.Timer(options.outage_seconds, pair.allow)

        def cut(step: int) -> None:
            if step == CUT_AT:
                pair.allow("drop")
                repair.start()

        try:
            ours = pair.train(pair.make_launch("--elastic", "--averaging=plain"), flags, cut)
        finally:
            repair.cancel()
        stock = pair.train(["-m", "torch.distributed.run", "--nproc-per-node=2", "--"], f"{flags} --use_cpu")
    if not (rejoined := re.search(r"Step (\d+): machine \S+ joined", ours.output)):
        raise LaunchError("the second machine did not return", "expected it to", "raise --outage_steps")
    return {
        "longest pause, s": max(end - start for start, end in pairwise(ours.step_ends)),
        "steps alone": int(rejoined[1]) - CUT_AT,
        "largest difference from DDP's weights": (ours.adapter - stock.adapter).abs().max().item(),
    }


def measure_setup(options: argparse.Namespace) -> dict[str, float]:
    def launch(*flags: str) -> float:
        output = pair.run_again([*pair.make_launch("--connections=1", *flags), "train.py"])
        return output.find_times("Starting 1 worker")[0]

    with open_pair(options, options.link, options.round_trip) as pair:
        (home := pair.folder / "home").mkdir()
        (home / "train.py").touch()
        launch("--setup")
        figures = {"until workers start, without --setup, s": launch()}
        (home / "train.py").write_text("# edited")
        figures["with it, after an edit, s"] = launch("--setup")
        for number in range(20_000):
            (home / f"{number}.txt").write_text(str(number))
        figures["with 20,000 new files, s"] = launch("--setup")
        return figures | {"with 20,000 unchanged files, s": launch("--setup")}


def launch_from_laptop(pair: Pair) -> float:
    """Edit a script and launch it with --processes 0; return the seconds until it starts."""
    (pair.folder / "home").mkdir(exist_ok=True)
    (pair.folder / "home/train.py").write_text(f"print('started', {time.time()})")
    output = pair.run_again([*pair.make_launch("--setup", "--processes=0"), "train.py"])
    return output.find_times("started")[0]


def measure_laptop(options: argparse.Namespace) -> dict[str, float]:
    with open_pair(options, options.link, options.round_trip) as pair:
        launch_from_laptop(pair)
        return {"until the script starts, s": median(launch_from_laptop(pair) for _ in range(3))}


def measure_status(options: argparse.Namespace) -> dict[str, float]:
    with open_pair(options, options.link, options.round_trip) as pair:
        launch_from_laptop(pair)
        words = ["-m", "hf_decentral.cli", "status"]
        return {"until its exit, s": median(pair.run_again(words).seconds for _ in range(5))}


PARTS = {
    "start": measure_start,
    "trips": measure_trips,
    "pace": measure_pace,
    "step": measure_step,
    "outage": measure_outage,
    "setup": measure_setup,
    "laptop": measure_laptop,
    "status": measure_status,
}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--link", default="50mbit", help="for all parts but trips, pace and step")
    parser.add_argument(
        "--step_links", nargs="+", default=["100mbit", "1gbit"], help="those in gbit get no latency"
    )
    parser.add_argument("--round_trip", type=float, default=0.05, help="seconds")
    parser.add_argument("--steps", type=int, default=14, help=f"for start; more than {WARMUP}")
    parser.add_argument("--batch_size", type=int, default=4, help="for start")
    parser.add_argument("--pace_batch_size", type=int, default=3, help="rows that take about a second")
    parser.add_argument("--logging_steps", type=int, default=5, help="for trips and pace")
    parser.add_argument("--launch_flags", default="", help="such as --launch_flags=--elastic")
    parser.add_argument("--outage_seconds", type=float, default=120)
    parser.add_argument("--outage_steps", type=int, default=120)
    parser.add_argument("--verbose", action="store_true", help="show the runs' output, with times")
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    if missing := [tool for tool in ("nft", "ssh", sshd.SSHD) if not shutil.which(tool)]:
        parser.error(f"{missing[0]} was not found: install nftables and OpenSSH")
    if options.steps <= WARMUP:
        parser.error(f"--steps must be more than {WARMUP}")
    if options.logging_steps < 1:
        parser.error("--logging_steps must be at least 1")
    for kind in (AutoTokenizer, AutoModelForCausalLM):
        kind.from_pretrained(options.model)  # the emulated machines cannot download
    results = {}
    for part in options.parts:
        results[part] = PARTS[part](options)
        print(
            part, *(f"  {name:<50}{value:.3g}" for name, value in results[part].items()), sep="\n", flush=True
        )
        write_json(options.json, results)


if __name__ == "__main__":
    with exit_without_traceback(), exit_on_signals():
        main()

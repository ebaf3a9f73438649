"""Time a TRL job whose samples are as long as real instructions, alone and on emulated machines.

    python -m benchmarks.length_gain [--cases CASE ...] [--rivals RIVAL ...] [--json FILE]

A step has 2 samples x 4 passes. All rivals train on the same samples in each step, and are timed over the
same steps. Needs root, iproute2, nftables, sshd, peft and trl.

--cases (combine them with +, as in four+slow_link):
    two             two equal machines on an unlimited link. A pass sleeps for its padded tokens plus 30. The
                    model is tiny, so that a slow link costs it only round trips
    four            four machines
    slow_link       20 Mbit/s from the first machine, 200 to it, and a round trip of 50 ms
    custom_loss     a compute_loss that the launcher cannot split
    slow_remote     the last machine sleeps --slowdown times as long; slow_local: the first
    sorted          each step is sorted into pairs, and begins with its longest and shortest pair
    longest_first   each step is sorted by length; ascending: the whole data set
    equal_lengths   all samples have the mean length
    real            --model without sleep, on one core for each machine and the slow link

--rivals (they run in the given order, and backwards in every second repeat):
    alone       the stock script on one machine
    regrouped   one machine under the launcher, with --same-batch
    auto        all machines, with --same-batch and the launcher's defaults
    equal       the same with --balance equal
    bf16        DDP's bf16 hook, through the same tunnel
    rebalance   the same with transformers' batch_rebalance
    halves      an independent job on each machine's share, which is what these cores allow without regrouping
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, NamedTuple

from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig, logging, set_seed

from benchmarks import length_samples, sshd, thin_llama
from benchmarks.benchmark_remote import TEXT, UNLIMITED, Pair, open_machines, open_pair
from benchmarks.length_results import Run, describe
from benchmarks.length_samples import PASS_OVERHEAD, PASSES, SAMPLES_PER_PASS, Samples
from hf_decentral.errors import exit_without_traceback
from hf_decentral.tools.bench.launch import exit_on_signals
from hf_decentral.tools.bench.namespaces import NamespaceHosts
from hf_decentral.utils.files import write_json

JOB = Path(__file__).resolve().with_name("length_job.py")
DOWNLINK, UPLINK, ROUND_TRIP, QUEUE_SECONDS = "200mbit", "20mbit", 0.05, 0.25
TEST_LENGTHS = [64] * 4
# The default bucket would hold the whole adapter, and so overlap nothing with the backward pass.
TUNED_DDP = {"ddp_bucket_cap_mb": 2, "ddp_find_unused_parameters": False, "ddp_broadcast_buffers": False}


class Case(NamedTuple):
    """A job and its machines."""

    machines: int = 2
    has_slow_link: bool = False
    has_custom_loss: bool = False
    slow_machine: int | None = None
    order: str = "random"
    is_real: bool = False

    def reduce_to_stock_job(self) -> Case:
        """Leave out what cannot change the time of the stock script alone."""
        return Case(
            slow_machine=0 if self.slow_machine == 0 else None, order=self.order, is_real=self.is_real
        )


CASES: dict[str, dict[str, Any]] = {
    "two": {"machines": 2},
    "four": {"machines": 4},
    "slow_link": {"has_slow_link": True},
    "custom_loss": {"has_custom_loss": True},
    "slow_remote": {"slow_machine": -1},
    "slow_local": {"slow_machine": 0},
    "sorted": {"order": "sorted"},
    "longest_first": {"order": "longest_first"},
    "ascending": {"order": "ascending"},
    "equal_lengths": {"order": "equal"},
    "real": {"is_real": True, "has_slow_link": True},
}


class Rival(NamedTuple):
    """A way to run the job."""

    launch_flags: Sequence[str] = ()  # without any, it runs without the launcher
    is_single: bool = False
    is_ddp: bool = False
    is_independent: bool = False
    sampling: str = "sequential"


DDP = Rival(["--averaging=bf16", "--balance=equal"], is_ddp=True)
RIVALS = {
    "alone": Rival(is_single=True),
    "regrouped": Rival(["--same-batch", "--machines=1", "--processes=1"], is_single=True),
    "auto": Rival(["--same-batch"]),
    "equal": Rival(["--same-batch", "--balance=equal"]),
    "bf16": DDP,
    "rebalance": DDP._replace(sampling="batch_rebalance"),
    "halves": Rival(is_independent=True),
}


def parse_case(name: str) -> Case:
    fields: dict[str, Any] = {}
    for part in name.split("+"):
        if part not in CASES:
            raise ValueError(f"--cases has {part!r}; choose from {', '.join(CASES)}")
        if any(fields.setdefault(key, value) != value for key, value in CASES[part].items()):
            raise ValueError(f"--cases has {name}, whose parts contradict each other; run them separately")
    case = Case(**fields)
    if case.is_real and case.slow_machine is not None:
        raise ValueError(f"--cases has {name}, but only a sleeping machine can be slowed; leave out `real`")
    if case.is_real and case.machines > len(os.sched_getaffinity(0)):
        raise ValueError(f"--cases has {name}, which needs {case.machines} cores; leave out `real`")
    return case


def open_case(case: Case, options: argparse.Namespace) -> AbstractContextManager[Pair]:
    remote = [UNLIMITED] * (case.machines - 1)
    if not case.has_slow_link:
        return open_machines(options, NamespaceHosts([UNLIMITED, *remote]))
    if case.machines == 2:
        return open_pair(options, DOWNLINK, ROUND_TRIP, 0.0, UPLINK, QUEUE_SECONDS)
    # The remote machines share the uplink, so its limit must be at the sender.
    hosts = NamespaceHosts([DOWNLINK, *remote], ROUND_TRIP / 2, 0.0, [UPLINK, *remote], QUEUE_SECONDS)
    return open_machines(options, hosts)


def write_tiny_model(folder: Path) -> str:
    """Write a Llama whose passes take a few milliseconds, and return its path."""
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 1, "num_hidden_layers": 1}
    config = LlamaConfig(**sizes, **thin_llama.write_tokenizer(folder))
    set_seed(0)
    AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    return str(folder)


def make_samples(model: str, case: Case, options: argparse.Namespace) -> tuple[Samples, Samples]:
    """Return passages of the package's text, for training and for validation."""
    text = TEXT.read_text(encoding="utf-8")[:200_000]
    tokens = AutoTokenizer.from_pretrained(model)(text, verbose=False).input_ids
    lengths = length_samples.draw_lengths(options.steps, options.seed, case.order)
    if case.is_real:
        lengths = [max(2, int(length * options.length_scale)) for length in lengths]
    held_out = len(tokens) // 10
    return (
        length_samples.cut_samples(tokens[held_out:], lengths, options.seed),
        length_samples.cut_samples(tokens[:held_out], TEST_LENGTHS, options.seed),
    )


def make_jobs(case: Case, rival: Rival, folder: Path, options: argparse.Namespace) -> list[dict[str, Any]]:
    """Return the input of length_job.py for each command of a run."""
    model = options.model if case.is_real else write_tiny_model(folder / "model")
    train, test = make_samples(model, case, options)
    if rival.sampling == "batch_rebalance":
        train = length_samples.undo_rebalance_shuffle(train)
    token_seconds = [0.0 if case.is_real else options.token_seconds] * case.machines
    if case.slow_machine is not None:
        token_seconds[case.slow_machine] *= options.slowdown
    passes = PASSES // case.machines if rival.is_ddp or rival.is_independent else PASSES
    arguments = {
        "max_steps": options.steps,
        "per_device_train_batch_size": SAMPLES_PER_PASS,
        "gradient_accumulation_steps": passes,
        "train_sampling_strategy": rival.sampling,
    }
    commands = case.machines if rival.is_independent else 1
    return [
        {
            "model": model,
            "train": length_samples.take_share(train, machine, commands),
            "test": test,
            "arguments": arguments | (TUNED_DDP if rival.is_ddp else {}),
            "has_custom_loss": case.has_custom_loss,
            "token_seconds": token_seconds,
            "pass_overhead": PASS_OVERHEAD,
            "first_machine": machine,
            "records": str(folder / "records"),
        }
        for machine in range(commands)
    ]


def make_launch(pair: Pair, rival: Rival) -> list[str]:
    if not rival.launch_flags:
        return []
    if rival.is_single:
        return ["-m", "hf_decentral.cli", "launch", *pair.options.launch_flags.split(), *rival.launch_flags]
    return pair.make_launch(*rival.launch_flags)


def run_rival(case: Case, rival: Rival, options: argparse.Namespace) -> Run:
    with open_case(case, options) as pair, ThreadPoolExecutor() as pool:
        for folder in (pair.folder / "records", pair.folder / "home", *pair.remote_folders.values()):
            folder.mkdir()
        commands = []
        for index, job in enumerate(make_jobs(case, rival, pair.folder, options)):
            write_json(path := pair.folder / f"job{index}.json", job)
            commands.append([*make_launch(pair, rival), str(JOB), str(path)])
        others = pool.map(pair.run_again, commands[1:])
        outputs = [pair.run_again(commands[0]), *others]
        machines = range(1 if rival.is_single else case.machines)
        workers = [json.loads((pair.folder / f"records/{k}.json").read_bytes()) for k in machines]
    seconds = max(output.seconds for output in outputs)
    return Run(workers, options.warmup, seconds, outputs[0].text, rival.is_independent)


def measure(options: argparse.Namespace) -> None:
    """Run each rival on each case, and print and store its result at once."""
    runs: dict[tuple[int, str, str], Run] = {}  # by repeat, case and rival
    for repeat in range(options.repeats):
        stock_runs: dict[Case, Run] = {}
        for name, case in options.cases.items():
            for rival in reversed(options.rivals) if repeat % 2 else options.rivals:
                stock = case.reduce_to_stock_job()
                if rival == "alone" and stock in stock_runs:
                    runs[repeat, name, rival] = stock_runs[stock]
                else:
                    run = runs[repeat, name, rival] = run_rival(case, RIVALS[rival], options)
                    print(f"{name}, {rival}: {describe(run.summarize(stock_runs.get(stock)))}", flush=True)
                    if rival == "alone":
                        stock_runs[stock] = run
                write_json(options.json, collect_results(runs))
    print_gains(collect_results(runs))


def collect_results(runs: dict[tuple[int, str, str], Run]) -> dict[str, dict[str, list[dict[str, Any]]]]:
    """Return the figures and records by case, rival and repeat."""
    results: dict[str, dict[str, list[dict[str, Any]]]] = {}
    for (repeat, name, rival), run in runs.items():
        figures = run.summarize(runs.get((repeat, name, "alone")))
        results.setdefault(name, {}).setdefault(rival, []).append(figures | run._asdict())
    return results


def print_gains(results: dict[str, dict[str, list[dict[str, Any]]]]) -> None:
    columns = ("step_seconds", "step_gain", "job_gain", "reported_gain")
    print(f"\n{'':<32}", *(f"{column.replace('_', ' '):>14}" for column in columns))
    for name, rivals in results.items():
        for rival, repeats in rivals.items():
            for figures in repeats:
                cells = [f"{figures[key]:14.2f}" if figures.get(key) else " " * 14 for key in columns]
                note = "" if figures.get("has_same_samples", True) else "NOT COMPARABLE: other samples"
                print(f"{name}, {rival}".ljust(32), *cells, note)


def parse_options(words: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--cases", nargs="+", default=["two"])
    parser.add_argument("--rivals", nargs="+", choices=RIVALS, default=["alone", "auto"])
    parser.add_argument("--steps", type=int, default=23, help="with those of --warmup")
    parser.add_argument("--warmup", type=int, default=7, help="untimed steps, to choose a format and shares")
    parser.add_argument("--repeats", type=int, default=1)
    # Of the seeds below 100, this one's first steps allow the gains that are closest to a long run's.
    parser.add_argument("--seed", type=int, default=42, help="of the samples")
    parser.add_argument("--token_seconds", type=float, default=0.001, help="of sleep, forward and backward")
    parser.add_argument("--slowdown", type=float, default=2.0, help="for slow_remote and slow_local")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="for real")
    parser.add_argument("--length_scale", type=float, default=0.5, help="for real: multiplies the lengths")
    parser.add_argument("--launch_flags", default="", help="such as --launch_flags=--averaging=int2")
    parser.add_argument("--verbose", action="store_true", help="show the runs' output, with times")
    parser.add_argument("--json", type=Path, help="written after each run, with every pass and the output")
    options = parser.parse_args(words)
    for name in ("warmup", "repeats", "token_seconds", "slowdown", "length_scale"):
        if not getattr(options, name) > 0:
            parser.error(f"--{name} is {getattr(options, name)}, and must be above 0")
    if options.steps <= options.warmup:
        parser.error(f"--steps is {options.steps}, and must be above --warmup, which is {options.warmup}")
    if len(set(options.rivals)) < len(options.rivals):
        parser.error(f"--rivals is {options.rivals}; name each once, and use --repeats")
    try:
        options.cases = {name: parse_case(name) for name in options.cases}
    except ValueError as error:
        parser.error(str(error))
    if missing := [tool for tool in ("nft", "ssh", sshd.SSHD) if not shutil.which(tool)]:
        parser.error(f"{missing[0]} was not found: install nftables and OpenSSH")
    if Path(options.model).is_dir():
        options.model = str(Path(options.model).resolve())  # the job runs in another folder
    return options


def main() -> None:
    options = parse_options()
    logging.disable_progress_bar()
    if any(case.is_real for case in options.cases.values()):
        AutoModelForCausalLM.from_pretrained(options.model)  # the emulated machines cannot download
    measure(options)


if __name__ == "__main__":
    with exit_without_traceback(), exit_on_signals():
        main()

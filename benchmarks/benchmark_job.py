"""Time TRL's own SFT and DPO scripts from the command to its exit, on one machine and on two.

    python benchmarks/benchmark_job.py [--jobs sft dpo] [--ranks 8 16 64] [--rivals ...] [--json FILE]
    python benchmarks/benchmark_job.py --from_json FILE... --plot FILE

A job trains a LoRA adapter with a log line in every step, two evaluations (a tenth of its work) and two
checkpoints. All rivals have the same global batch. The two machines are emulated and train through ssh, by
default over a home's cable line. Needs root, iproute2, nftables, sshd, peft and trl.
Its samples have one length; length_gain.py measures jobs with real lengths.

--rivals (those that --whole does not name run only a few steps, to time a step):
    alone       one machine
    auto        two machines with --same-batch and the launcher's defaults
    lossy       the same with packet loss
    unlimited   the same without latency or a limit on the rate, which is what this processor allows
    bf16        DDP's bf16 hook
    int4        All-Reduce in int4
    gossip      AccumAdam, with gossip in int4 in every fourth step

--compute:
    sleep   an 8B Llama's adapter, in layers that sleep as a processor does while its GPU computes
    cpu     pythia-70m without sleep; with few cores, ssh and the emulated link slow down its passes
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

# An import through the link in scripts/ would not find this file's neighbours.
sys.path.insert(0, str(Path(__file__).resolve().parent))

import sshd
import thin_llama
from benchmark_remote import STEP_LINE, TEXT, UNLIMITED, Output, Pair, open_pair
from transformers import AutoModelForCausalLM, AutoTokenizer, logging

from hf_decentral.errors import SettingsError, exit_without_traceback
from hf_decentral.tools.bench.launch import exit_on_signals
from hf_decentral.utils.files import write_json
from hf_decentral.utils.pictures import create_figure, save_figure

RUNNER = Path(__file__).resolve().with_name("timed_trl.py")
ROWS_A_STEP = 8
ALONE = "one machine"
CPU_MODEL = "EleutherAI/pythia-70m"
DOWNLINK, UPLINK = "200mbit", "20mbit"
# By --compute. The adapters have 42M and 10M parameters.
RANKS, ROWS_A_PASS = {"sleep": 16, "cpu": 208}, {"sleep": 2, "cpu": 1}


class Job(NamedTuple):
    """Sizes with which a step takes one machine about nine seconds, or about four without sleep."""

    eval_cost: float  # of a row, relative to training on it
    sleep: float  # seconds for a sequence's forward pass
    tokens: dict[str, int]  # in a sequence, by --compute


JOBS = {
    "sft": Job(1 / 3, 0.32, {"sleep": 4, "cpu": 32}),
    "dpo": Job(1 / 2, 0.105, {"sleep": 4, "cpu": 12}),  # two sequences a row, and a reference pass
}


class Rival(NamedTuple):
    """A way to run the job."""

    name: str
    warmup: int  # steps in which a run may still compile, or choose its format and shares
    timed: int  # the steps after those, if only a step is timed
    launch_flags: Sequence[str] = ()
    script_flags: Sequence[str] = ()
    period: int = 1  # steps from one exchange to the next
    loss: float = 0.0
    is_unlimited: bool = False


RIVALS = {
    "alone": Rival(ALONE, 1, 3),
    "auto": Rival("two, 0 % loss", 7, 6),
    "lossy": Rival("two, {:g} % loss", 7, 6),
    "unlimited": Rival("two, unlimited link", 7, 4, is_unlimited=True),
    "bf16": Rival("two, DDP's bf16 hook", 2, 1, ["--averaging=bf16"]),  # DDP makes its buckets in step 2
    "int4": Rival("two, int4", 3, 3, ["--averaging=int4"]),
    "gossip": Rival(
        "two, gossip", 6, 8, ["--topology=every(4, aer)", "--averaging=int4"], ["--optim=accumadam"], period=4
    ),
}


class Result(NamedTuple):
    """The figures of one run. Those of the whole job are None if only its step was timed."""

    step_seconds: float
    job_seconds: float | None = None  # from train() to the saved adapter
    command_seconds: float | None = None  # from the command to its exit
    eval_loss: float | None = None
    start_seconds: float | None = None  # from the command to train()
    step_megabytes: float | None = None  # sent by the first machine, with all headers
    step_ends: Sequence[float] = ()  # in seconds since the command

    @classmethod
    def from_output(cls, output: Output, sent_bytes: Sequence[int], steps: range, is_whole: bool) -> Result:
        """Read a run's figures, given the bytes sent until the end of each step, and the steps to time."""
        began, ends = output.find_times("Training ")[0], output.find_times(STEP_LINE)
        before, last = steps[0] - 2, steps[-1] - 1  # steps count from 1
        result = cls(
            step_seconds=(ends[last] - ends[before]) / len(steps),
            start_seconds=began,
            step_megabytes=(sent_bytes[last] - sent_bytes[before]) / len(steps) / 1e6,
            step_ends=ends,
        )
        if not is_whole:
            return result
        return result._replace(
            job_seconds=output.find_times("💾 Model saved")[0] - began,
            command_seconds=output.seconds,
            eval_loss=float(re.findall(r"'eval_loss': '?([^',]+)", output.text)[-1]),
        )

    def describe(self, alone: Result | None) -> str:
        """Return the figures in a line, with the gains over one machine's."""

        def format_seconds(field: str, digits: int) -> str:
            own, single = getattr(self, field), getattr(alone, field, None)
            return f"{own:.{digits}f} s" + (f" ({single / own:.2f} x)" if single else "")

        parts = [f"step {format_seconds('step_seconds', 2)}"]
        if (self.step_megabytes or 0) >= 0.05:
            parts.append(f"{self.step_megabytes:.1f} MB a step")
        if self.job_seconds and self.command_seconds:
            parts.append(f"job {format_seconds('job_seconds', 1)}")
            parts.append(f"from the command {format_seconds('command_seconds', 1)}")
            outside = self.command_seconds - self.job_seconds
            parts.append(f"outside train() {outside:.1f} s")
            if alone and alone.job_seconds and alone.command_seconds:
                parts[-1] += f" ({outside - alone.command_seconds + alone.job_seconds:+.1f})"
            parts.append(f"validation loss {self.eval_loss:.4g}")
        elif self.start_seconds:
            parts.append(f"train() began after {self.start_seconds:.1f} s")
        return ", ".join(parts)


Results = dict[str, dict[str, Result]]  # by job and rival


def write_data(folder: Path, job: str, steps: int) -> None:
    """Write passages of the package's text. DPO prefers a passage to its words in reverse."""
    words, train = TEXT.read_text(encoding="utf-8").split(), steps * ROWS_A_STEP
    test = 2 * max(1, round(train / JOBS[job].eval_cost / 9 / 4))  # twice, and an even number
    stride, lines = max(1, (len(words) - 100) // (train + test)), []
    for row in range(train + test):
        first, *rest = words[row * stride :][:100]
        chosen, rejected = (" " + " ".join(own) for own in (rest, rest[::-1]))
        pair = {"prompt": first[:1], "chosen": chosen, "rejected": rejected}
        lines.append(json.dumps({"text": first + chosen} if job == "sft" else pair) + "\n")
    folder.mkdir(exist_ok=True)
    (folder / "train.jsonl").write_text("".join(lines[:train]))
    (folder / "test.jsonl").write_text("".join(lines[train:]))


def choose_timed_steps(rival: Rival, steps: int, first_save: int) -> range:
    """Return the last steps of a whole job that fill whole periods, and include no evaluation or save."""
    # A step's line precedes its evaluation, whose time therefore counts for the next step.
    count = max(1, steps - max(first_save + 1, rival.warmup))
    count = count // rival.period * rival.period or count
    return range(steps - count + 1, steps + 1)


def run_job(pair: Pair, job: str, rank: int, rival: Rival, is_whole: bool) -> Result:
    options, data, model = pair.options, pair.folder / job, pair.folder / "model"
    is_sleeping, rows = options.compute == "sleep", ROWS_A_PASS[options.compute]
    if is_whole:
        steps, half = options.steps, -(-options.steps // 2)
        timed = choose_timed_steps(rival, steps, half)
        schedule = f"--eval_strategy steps --eval_steps {half} --save_steps {half}"
    else:
        # It is interrupted before its end, where gossip would average all weights.
        timed = range(rival.warmup + 1, rival.warmup + rival.timed + 1)
        steps, schedule = timed[-1] + 2, "--save_strategy no"
    write_data(data, job, steps)
    if is_sleeping:
        thin_llama.write_model(model, options.layers)
    flags = f"""
        --dtype float32 --bf16 false --use_cpu --max_length {JOBS[job].tokens[options.compute]}
        --use_peft --lora_r {rank} --lora_target_modules all-linear --lora_dropout 0 --learning_rate 5e-5
        --per_device_train_batch_size {rows} --gradient_accumulation_steps {ROWS_A_STEP // rows}
        --per_device_eval_batch_size {rows} --gradient_checkpointing {not is_sleeping} {schedule}
        --max_steps {steps} --logging_steps 1 --disable_tqdm true --report_to none --output_dir out
    """.split()
    flags += ["--model_name_or_path", str(model) if is_sleeping else CPU_MODEL, "--dataset_name", str(data)]
    launch = [] if rival.name == ALONE else pair.make_launch("--same-batch", *rival.launch_flags)
    sleep = JOBS[job].sleep * options.sleep_scale if is_sleeping else 0.0
    sent_bytes: list[int] = []
    output = pair.run(
        [*launch, str(RUNNER), job, str(sleep), *flags, *rival.script_flags],
        on_step=lambda _: sent_bytes.append(pair.hosts.read_sent_bytes(0)),
        last_step=0 if is_whole else timed[-1],
    )
    return Result.from_output(output, sent_bytes, timed, is_whole)


def list_rivals(options: argparse.Namespace) -> Iterator[tuple[Rival, bool]]:
    """Yield the chosen rivals, one machine first, and whether each runs the whole job."""
    for key, rival in RIVALS.items():
        if key not in options.rivals or (key == "auto" and 0 not in options.losses):
            continue
        for loss in filter(None, options.losses) if key == "lossy" else [0.0]:
            yield rival._replace(name=rival.name.format(100 * loss), loss=loss), key in options.whole


def measure(options: argparse.Namespace) -> Results:
    """Run each rival on each job, and print and store its result at once."""
    results: Results = {}
    for job, rank in ((job, rank) for job in options.jobs for rank in options.ranks):
        title = job if rank == RANKS[options.compute] else f"{job}, rank {rank}"
        runs = results[title] = {}
        for rival, is_whole in list_rivals(options):
            limited = options.link, options.round_trip, rival.loss, options.uplink, options.queue
            with open_pair(options, *((UNLIMITED, 0.0) if rival.is_unlimited else limited)) as pair:
                runs[rival.name] = run_job(pair, job, rank, rival, is_whole)
            print_result(results, title, rival.name)
            stored = {key: {name: run._asdict() for name, run in own.items()} for key, own in results.items()}
            write_json(options.json, stored)
    return results


def print_result(results: Results, job: str, rival: str) -> None:
    alone = None if rival == ALONE else results[job].get(ALONE)
    print(f"{job}, {rival}: {results[job][rival].describe(alone)}", flush=True)


def read_results(paths: Sequence[Path]) -> Results:
    """Read and print the files of ``--json``. Of two runs of one job and rival, the later file's counts."""
    results: Results = {}
    for path in paths:
        try:
            for job, runs in json.loads(path.read_bytes()).items():
                for name, run in runs.items():
                    result = results.setdefault(job, {})[name] = Result(**run)
                    result.describe(result)  # raises if a figure is not a number
        except (OSError, ValueError, TypeError, AttributeError) as error:
            raise SettingsError(
                f"{path} cannot be read ({error})", "expected a file that --json has written", "name one"
            ) from error
    for job, runs in results.items():
        for rival in runs:
            print_result(results, job, rival)
    return results


def draw(results: Results, path: Path) -> None:
    """Draw the time from the command of each whole job that one machine has run too."""
    whole = {
        job: {name: run.command_seconds for name, run in runs.items() if run.command_seconds}
        for job, runs in results.items()
    }
    if not (whole := {job: times for job, times in whole.items() if ALONE in times}):
        raise SettingsError(
            "no whole job was run on one machine", "--plot compares with that", "add `alone` to --whole"
        )
    figure = create_figure(7, 0.5 + sum(0.3 + 0.3 * len(times) for times in whole.values()))
    panels = figure.subplots(len(whole), sharex=True, squeeze=False)[:, 0]
    for axes, (job, times) in zip(panels, whole.items(), strict=True):
        alone = times.pop(ALONE)
        names = [name.replace(", 0 % loss", " machines").replace("% loss", "% packet loss") for name in times]
        bars = axes.barh([ALONE, *names], [alone, *times.values()], color=["0.6", *["C0"] * len(times)])
        labels = [f"{seconds:.0f} s, {alone / seconds:.2f} times as fast" for seconds in times.values()]
        axes.bar_label(bars, [f"{alone:.0f} s", *labels], padding=4)
        axes.set_title(f"LoRA {job[:3].upper()}{job[3:]}", loc="left")
        axes.invert_yaxis()
        axes.spines[["top", "right"]].set_visible(False)
    panels[-1].set_xlabel("seconds from the command to its exit")
    save_figure(figure, path)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS))
    parser.add_argument("--ranks", nargs="+", type=int, help="default: 16; 208 with --compute cpu")
    parser.add_argument("--rivals", nargs="+", choices=RIVALS, default=list(RIVALS))
    parser.add_argument("--whole", nargs="*", choices=RIVALS, default=["alone", "auto", "lossy"])
    parser.add_argument("--compute", choices=RANKS, default="sleep")
    parser.add_argument("--layers", type=int, default=thin_llama.LAYERS, help="fewer sleep as long in all")
    parser.add_argument("--sleep_scale", type=float, default=1.0, help="multiplies the layers' sleep")
    parser.add_argument("--steps", type=int, default=30, help="of a whole job")
    parser.add_argument("--link", help=f"the rate to the first machine; default: {DOWNLINK}")
    parser.add_argument("--uplink", help=f"the rate from it; default: --link if given, else {UPLINK}")
    parser.add_argument("--queue", type=float, default=0.25, help="seconds that a full link delays a packet")
    parser.add_argument("--round_trip", type=float, default=0.05, help="seconds")
    parser.add_argument("--losses", nargs="+", type=float, default=[0.0, 0.001], help="shares of packets")
    parser.add_argument("--launch_flags", default="", help="such as --launch_flags=--averaging=int2")
    parser.add_argument("--verbose", action="store_true", help="show the runs' output, with times")
    parser.add_argument("--json", type=Path, help="written after each run")
    parser.add_argument("--from_json", nargs="+", type=Path, help="print or plot these, and run nothing")
    parser.add_argument("--plot", type=Path)
    return parser


def parse_options() -> argparse.Namespace:
    parser = make_parser()
    options = parser.parse_args()
    options.ranks = options.ranks or [RANKS[options.compute]]
    options.uplink, options.link = options.uplink or options.link or UPLINK, options.link or DOWNLINK
    if options.from_json:
        return options
    if missing := [tool for tool in ("nft", "ssh", sshd.SSHD) if not shutil.which(tool)]:
        parser.error(f"{missing[0]} was not found: install nftables and OpenSSH")
    if options.steps < 2:
        parser.error(f"--steps is {options.steps}, and must be at least 2")
    positive = {name: getattr(options, name) for name in ("sleep_scale", "layers", "queue")}
    for name, value in (positive | {"ranks": min(options.ranks)}).items():
        if not value > 0:
            parser.error(f"--{name} is {value}, and must be above 0")
    if not all(0 <= loss < 0.1 for loss in options.losses):
        parser.error(f"--losses is {options.losses}; expected shares below 0.1, such as 0.001 for 0.1 %")
    if options.plot and not ("alone" in options.rivals and "alone" in options.whole):
        parser.error("--plot compares with one machine's whole job: add `alone` to --rivals and --whole")
    return options


def main() -> None:
    options = parse_options()
    logging.disable_progress_bar()
    if options.compute == "cpu":
        for kind in (AutoTokenizer, AutoModelForCausalLM):
            kind.from_pretrained(CPU_MODEL)  # the emulated machines cannot download
    results = read_results(options.from_json) if options.from_json else measure(options)
    if options.plot:
        draw(results, options.plot)


if __name__ == "__main__":
    with exit_without_traceback(), exit_on_signals():
        main()

"""Check the planner: compare predicted and measured step times on emulated clusters.

For each cluster in a list, run `hf-decentral calibrate`, predict from that file alone, and then measure
with `hf-decentral bench`. Needs root and iproute2.

    python benchmarks/check_planner.py --output_dir found                # about an hour
    python benchmarks/check_planner.py --output_dir found --only 4 7     # two clusters of the list
    python benchmarks/check_planner.py --output_dir found --show         # print the results so far
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from rich.console import Console
from rich.table import Table
from tqdm import tqdm
from transformers import HfArgumentParser

from hf_decentral import plan
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.job.planner import measured
from hf_decentral.job.planner.planning import choose_prediction
from hf_decentral.job.planner.predict import Prediction
from hf_decentral.job.planner.ranking import TIE_RATIO
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.tools.bench.variants import TABLE
from hf_decentral.utils import pictures
from hf_decentral.utils.files import read_yaml_or_json

DEFAULT_PLAN = Path(__file__).resolve().parent / "plans" / "planner.yaml"
VARIANTS = ("ddp_tuned", "allreduce+int4", "complete", "ring", "aer", "aer+bf16", "aer+int8")
MULTI_WORKER_VARIANTS = ("hierarchical",)  # these duplicate other variants if every host has one worker
BEST = 3


@dataclass
class Arguments:
    output_dir: str = field(metadata={"help": "folder of the results; clusters found there are not repeated"})
    plan: str = field(default=str(DEFAULT_PLAN), metadata={"help": "YAML list of clusters"})
    only: list[int] | None = field(default=None, metadata={"help": "indices into the list, from 0"})
    blocks: int = field(default=3, metadata={"help": "blocks of each variant; they alternate"})
    steps: int = field(default=12, metadata={"help": "counted steps of a block"})
    seconds: float = field(default=60.0, metadata={"help": "how long each cluster is calibrated"})
    force: bool = field(default=False, metadata={"help": "accept disturbed calibrations too"})
    show: bool = field(default=False, metadata={"help": "only print the existing results"})


class Comparison(NamedTuple):
    """The predicted and measured step time of one variant on one cluster, in seconds.

    Attributes:
        variant: its name in the benchmark.
        predicted: by the planner.
        measured: the benchmark's median.
        low: its lower quartile.
        high: its upper quartile.
        steps: the planner's step ratio for this variant.
    """

    variant: str
    predicted: float
    measured: float
    low: float
    high: float
    steps: float = 1.0

    @property
    def error(self) -> float:
        """The prediction's error, relative to the measured time."""
        return self.predicted / self.measured - 1

    @property
    def to_same_loss(self) -> Comparison:
        """This comparison with all times multiplied by the step ratio."""
        times = (self.steps * seconds for seconds in (self.predicted, self.measured, self.low, self.high))
        return Comparison(self.variant, *times)


class ClusterResult(NamedTuple):
    """The comparisons of all variants on one cluster.

    Attributes:
        variants: the times of all.
        auto: which of them ``topology="auto"`` would take.
    """

    variants: list[Comparison]
    auto: str

    @property
    def auto_slowdown(self) -> float:
        """The relative slowdown of ``auto``'s choice against the fastest measured variant."""
        took = {variant.variant: variant.measured for variant in self.variants}
        return took[self.auto] / min(took.values()) - 1


def is_ranked_correctly(variants: Sequence[Comparison], alike: float = 1.0, count: int = BEST) -> bool:
    """Return whether the planner's ``count`` fastest variants are the measured ones, in the same order.

    Variants whose measured quartiles overlap count as tied.

    Args:
        variants: those of one cluster.
        alike: variants predicted less than this factor apart count as tied too.
        count: how many of the fastest to check.
    """
    chosen = sorted(variants, key=lambda variant: variant.predicted)
    for place, each in enumerate(chosen[:count]):
        behind = [other for other in chosen[place + 1 :] if other.predicted >= alike * each.predicted]
        if any(other.high < each.low for other in behind):
            return False
    return True


def get_variant_name(row: Prediction) -> str:
    """Return the benchmark's name for a row of a plan."""
    name = "ddp_tuned" if (row.topology, row.codec) == (ALLREDUCE, PLAIN) else row.topology
    return name if row.codec == PLAIN else f"{name}+{row.codec}"


def predict_variants(cluster: Path, variants: Sequence[str]) -> tuple[dict[str, Prediction], str]:
    """Return the planner's row for each variant from a cluster file, and the variant that ``auto`` picks."""
    names = [name.partition("+") for name in variants]
    topologies = list(dict.fromkeys(name for name, *_ in names if name not in TABLE))
    methods = list(dict.fromkeys([PLAIN, *(method for *_, method in names if method)]))
    planned = plan(measured.read_cluster_file(cluster), topologies=topologies, averagings=methods)
    rows = {get_variant_name(row): row for row in planned.rows}
    auto = choose_prediction([rows[name] for name in variants if rows[name].topology != ALLREDUCE])
    return {name: rows[name] for name in variants}, get_variant_name(auto)


def measure_cluster(case: dict[str, Any], folder: Path, arguments: Arguments) -> None:
    """Calibrate and benchmark one cluster. Each result file is either complete or absent.

    Raises:
        CalledProcessError: one of them failed, or refused.
    """
    folder.mkdir(parents=True, exist_ok=True)
    flags = [word for name, value in case.items() for word in (f"--{name}", str(value))]
    variants = [*VARIANTS, *(MULTI_WORKER_VARIANTS if case["workers_per_host"] > 1 else ())]
    bench = ["--variants", ",".join(["none", *variants]), "--blocks", str(arguments.blocks)]
    out = ["--seconds", str(arguments.seconds), "--out", str(folder / "cluster.json")]
    forced = ["--force"] if arguments.force else []
    _run_cli(["calibrate", *flags, *out, *forced], folder / "calibrate.txt")
    _run_cli(
        ["bench", *flags, *bench, "--steps", str(arguments.steps), "--json", str(folder / "bench.json")],
        folder / "bench.txt",
    )


def _run_cli(words: Sequence[str], log: Path) -> None:
    with log.open("w", encoding="utf-8") as stream:
        command = [sys.executable, "-m", "hf_decentral.cli", *words]
        subprocess.run(command, check=True, stdout=stream, stderr=subprocess.STDOUT)


def load_comparison(folder: Path) -> ClusterResult:
    """Compare the predictions with the measurements in one cluster's folder."""
    cases = json.loads((folder / "bench.json").read_text(encoding="utf-8"))["cases"]
    cases = [case for case in cases if case["variant"] != "none"]
    rows, auto = predict_variants(folder / "cluster.json", [case["variant"] for case in cases])
    compared = []
    for case in cases:
        row = rows[case["variant"]]
        times = row.step_seconds, case["step_seconds"], case["low"], case["high"]
        compared.append(Comparison(case["variant"], *times, row.steps_to_same_loss))
    return ClusterResult(compared, auto)


def get_cluster_name(case: dict[str, Any]) -> str:
    """Return a short name for a cluster, which is also the name of its folder."""
    words = f"{case['hosts']}x{case['workers_per_host']}_{case['link']}_{case['step_seconds'] * 1e3:g}ms"
    slow = f"_slow{case['slow_worker']}x{case['slowdown']}" if "slow_worker" in case else ""
    return f"{words}_{case['parameter_bytes'] / 1e6:g}mb{slow}"


def report_results(clusters: dict[str, ClusterResult], path: Path) -> None:
    """Print the results, and write them as JSON and as a plot."""
    table = Table(header_style="bold")
    for heading in ("cluster", "variant", "predicted, ms", "measured, ms", "quartiles", "error"):
        table.add_column(heading, justify="left" if heading in ("cluster", "variant") else "right")
    for cluster, checked in clusters.items():
        for each in sorted(checked.variants, key=lambda each: each.measured):
            spread = f"{each.low * 1e3:.0f} to {each.high * 1e3:.0f}"
            times = f"{each.predicted * 1e3:.0f}", f"{each.measured * 1e3:.0f}"
            name = f"{each.variant} (auto)" if each.variant == checked.auto else each.variant
            table.add_row(cluster, name, *times, spread, f"{each.error:+.1%}")
        table.add_section()
    Console(width=124).print(table)
    figures = summarize_results(clusters)
    lines = [
        f"{figures['cases']} times on {len(clusters)} clusters",
        f"errors: {figures['median_error']:.1%} in the median, {figures['worst_error']:.1%} at worst",
        f"the {BEST} best in their order: on {figures['ranked_right']} clusters; "
        f"on {figures['ranked_alike']} but for rows predicted less than {TIE_RATIO - 1:.0%} apart",
        f"the latter by the time to the same loss: on {figures['ranked_to_same_loss']} clusters",
        f"what auto takes: at most {figures['auto_behind']:.1%} slower than the fastest",
    ]
    print("\n".join(lines))
    for cluster, checked in clusters.items():
        if not is_ranked_correctly(checked.variants):
            print(
                f"  wrong order{', but tied' * is_ranked_correctly(checked.variants, TIE_RATIO)}: {cluster}"
            )
    rows = {
        cluster: {
            "auto": checked.auto,
            "variants": [each._asdict() for each in checked.variants],
        }
        for cluster, checked in clusters.items()
    }
    text = json.dumps({**figures, "found": rows}, indent=1) + "\n"
    (path / "planner.json").write_text(text, encoding="utf-8")
    plot_results(clusters, path / "planner.png")


def summarize_results(clusters: dict[str, ClusterResult]) -> dict[str, float]:
    """Return the errors and the counts of correct rankings over all clusters."""
    errors = sorted(abs(variant.error) for checked in clusters.values() for variant in checked.variants)
    return {
        "cases": len(errors),
        "median_error": median(errors),
        "worst_error": errors[-1],
        "ranked_right": sum(is_ranked_correctly(checked.variants) for checked in clusters.values()),
        "ranked_alike": sum(
            is_ranked_correctly(checked.variants, TIE_RATIO) for checked in clusters.values()
        ),
        "ranked_to_same_loss": sum(
            is_ranked_correctly([variant.to_same_loss for variant in checked.variants], TIE_RATIO)
            for checked in clusters.values()
        ),
        "clusters": len(clusters),
        "auto_behind": max(checked.auto_slowdown for checked in clusters.values()),
    }


def plot_results(clusters: dict[str, ClusterResult], path: Path) -> None:
    """Plot predicted against measured step times, with a colour for each variant."""
    figure = pictures.create_figure(6, 6)
    axes = figure.subplots()
    everything = [item for checked in clusters.values() for item in checked.variants]
    for variant in dict.fromkeys(item.variant for item in everything):
        these = [item for item in everything if item.variant == variant]
        axes.loglog([e.measured for e in these], [e.predicted for e in these], "o", ms=5, label=variant)
    ends = [min(e.measured for e in everything) * 0.9, max(e.measured for e in everything) * 1.1]
    axes.loglog(ends, ends, "-", color="0.4", linewidth=0.8)
    axes.fill_between(ends, [0.93 * e for e in ends], [1.07 * e for e in ends], color="0.9", label="7 %")
    axes.set(xlabel="measured seconds of a step", ylabel="predicted")
    axes.legend(fontsize=8)
    pictures.save_figure(figure, path)


def main() -> None:
    """Measure the clusters that have no result yet, and report all results."""
    arguments: Arguments = HfArgumentParser(Arguments, description=__doc__).parse_args_into_dataclasses()[0]
    cases: Any = read_yaml_or_json(Path(arguments.plan))
    numbers = range(len(cases)) if arguments.only is None else arguments.only
    if wrong := [number for number in numbers if not 0 <= number < len(cases)]:
        sys.exit(f"--only {wrong}: {arguments.plan} has clusters 0 to {len(cases) - 1}")
    chosen = [cases[number] for number in numbers]
    folder = Path(arguments.output_dir)
    failed = []
    for case in tqdm(chosen, desc="clusters", disable=arguments.show):
        if not arguments.show and not (folder / get_cluster_name(case) / "bench.json").exists():
            try:
                measure_cluster(case, folder / get_cluster_name(case), arguments)
            except subprocess.CalledProcessError as error:
                failed.append(f"{get_cluster_name(case)}: {error.cmd[3]} failed, see the log in its folder")
    there = {get_cluster_name(case): folder / get_cluster_name(case) for case in chosen}
    clusters = {
        name: load_comparison(where) for name, where in there.items() if (where / "bench.json").exists()
    }
    if clusters:
        report_results(clusters, folder)
    sys.exit("\n".join(failed) or None)


if __name__ == "__main__":
    main()

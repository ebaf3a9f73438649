"""Compare the times published in "From Promise to Practice" (arXiv 2410.11998) with the runtime model.

    python benchmarks/paper_times.py                # a table, in ten seconds
    python benchmarks/paper_times.py --markdown     # the same as Markdown
    python benchmarks/paper_times.py --json times.json --png times.png

Each published pair is a baseline and a faster method. Each row fits one value that the paper does not give,
so that the baseline matches the published time, and then predicts the other time. The row lists the other
assumptions: the model for three pairs, and the link rates for all but one.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from rich.table import Table

from hf_decentral import topology
from hf_decentral.job.planner.assumed import COMBINE_PASSES, STEP_PASSES, format_lognormal_spec
from hf_decentral.job.planner.cluster import Cluster
from hf_decentral.job.planner.iteration import SyncMethodSpec, simulate_step_time
from hf_decentral.job.planner.measured import EQUAL_LAYERS, ClusterProfile, ModelWorkload, Piece
from hf_decentral.tools.experiments.paper_steps import FIGURE_6
from hf_decentral.utils import files, pictures

MS = 1e-3
A100, A40, T4 = 1555e9, 696e9, 320e9
"""Bytes per second of the GPUs' memory, from their data sheets."""
NVLINK, PCIE4, PCIE3 = "2000gbit", "160gbit", "40gbit"
"""Inside a host: what collectives reach on NVLink, on a PCIe 4 bus, and on a PCIe 3 bus of eight GPUs."""
GPT2, BASE, BIG, RESNET = 124.4e6, 65e6, 213e6, 25.6e6
"""Parameters of GPT-2 small, of the two transformers of the paper's translation, and of ResNet-50."""
NOISE, LENGTHS = 0.01, 0.05
"""Coefficients of variation assumed for batches of one size, and for sentences of many lengths."""
_HALVINGS = 24
_BUCKETS = 32  # in which gossip sends the parameters
_FIRST, _LAYERS = 0.31, 12  # GPT-2: the head's share of backward, which has 31 % of the multiplications


def gpt2_gradient_groups() -> tuple[Piece, ...]:
    """Return GPT-2's gradient groups: twelve blocks, then the tied embedding at the end of backward."""
    block = 7.08e6 / GPT2
    blocks = [(_FIRST + (1 - _FIRST) * (k + 1) / _LAYERS, block) for k in range(_LAYERS)]
    return (*blocks[:-1], (1.0, block), (1.0, 1 - _LAYERS * block))


class Pair(NamedTuple):
    """Two published step times in seconds: of a baseline and of a faster method."""

    what: str
    hosts: int
    workers_per_host: int
    baseline: float
    other: float


def make_figure_6_pair(gpu: str, workers: int) -> Pair:
    """Return the times of All-Reduce and AER in one row of the paper's figure 6."""
    row = FIGURE_6[gpu, workers]
    seconds = (row.get_milliseconds(method) * MS for method in ("allreduce", "aer"))
    return Pair(f"{workers} {gpu}, All-Reduce → decentralized", row.machines, row.node.gpus, *seconds)


GPT = Pair("GPT-2 small, All-Reduce → AER", 4, 4, 32.461 * 3600 / 600_000, 30.41 * 3600 / 600_000)
AVERAGING = Pair("averaging alone, complete → AER", 4, 4, 55.31 / 8196, 29.55 / 8196)
GRADIENTS = Pair("with → without neighbours' gradients", 2, 4, 225.09 * MS, 200.43 * MS)
A40S = make_figure_6_pair("A40", 32)
T4S = make_figure_6_pair("T4", 64)


@dataclass(frozen=True)
class Assumed:
    """The assumptions under which a published pair is modelled."""

    pair: Pair
    link: str  # rate of a host's link
    inside: str  # rate inside a host
    size: float | None  # bytes sent; None: fitted to the baseline
    memory: float  # bytes per second of the GPU's memory, which limit the optimizer and averaging
    model: str
    cv: float = NOISE  # coefficient of variation of compute times
    shards: bool = False  # in AER, two hosts exchange one copy; else one ring passes all their workers
    sparse: str = "aer"  # topology of the faster method
    pieces: tuple[Piece, ...] = field(default=EQUAL_LAYERS, repr=False)  # gradients, as backward makes them

    @property
    def words(self) -> str:
        """The assumptions as text for the table."""
        how = self.sparse if self.sparse != "aer" else f"AER, one {'copy' if self.shards else 'ring'}"
        cv = "" if self.size is None else f", cv {self.cv:.0%}"
        rates = f"{self.link.removesuffix('gbit')} and {self.inside.removesuffix('gbit')} Gbit/s"
        return f"{self.model}; {rates}; {how}{cv}"


class Prediction(NamedTuple):
    """The runtime model's times for one published pair."""

    assumed: Assumed
    free: str  # the fitted value as text; empty if no value matches the baseline
    baseline: float  # seconds: as published, or the model's minimum if that is higher
    other: float  # NaN if no value matches the baseline

    @property
    def error(self) -> float:
        """The relative error of the predicted time."""
        return self.other / self.assumed.pair.other - 1


CASES = (
    Assumed(GPT, "25gbit", NVLINK, 4 * GPT2, A100, "float32", pieces=gpt2_gradient_groups()),
    Assumed(GPT, "25gbit", NVLINK, 2 * GPT2, A100, "16-bit", pieces=gpt2_gradient_groups()),
    Assumed(GPT, "100gbit", NVLINK, 2 * GPT2, A100, "16-bit", pieces=gpt2_gradient_groups()),
    Assumed(GPT, "100gbit", NVLINK, 4 * GPT2, A100, "float32", pieces=gpt2_gradient_groups()),
    Assumed(GPT, "200gbit", NVLINK, 4 * GPT2, A100, "float32", pieces=gpt2_gradient_groups()),
    Assumed(GPT, "400gbit", NVLINK, 4 * GPT2, A100, "float32", pieces=gpt2_gradient_groups()),
    Assumed(AVERAGING, "25gbit", PCIE4, None, A40, "any size"),
    Assumed(AVERAGING, "25gbit", PCIE4, None, A40, "any size", shards=True),
    Assumed(AVERAGING, "200gbit", NVLINK, None, A100, "any size"),
    Assumed(GRADIENTS, "100gbit", NVLINK, 4 * BIG, A100, "transformer big", LENGTHS, sparse="complete"),
    Assumed(GRADIENTS, "200gbit", NVLINK, 4 * BIG, A100, "transformer big", LENGTHS, sparse="complete"),
    Assumed(GRADIENTS, "200gbit", NVLINK, 4 * BIG, A100, "transformer big", LENGTHS),
    Assumed(A40S, "25gbit", PCIE4, 4 * BASE, A40, "transformer base", LENGTHS),
    Assumed(A40S, "25gbit", PCIE4, 4 * BASE, A40, "transformer base", LENGTHS, shards=True),
    Assumed(A40S, "25gbit", PCIE4, 4 * RESNET, A40, "ResNet-50"),
    Assumed(T4S, "25gbit", PCIE3, 4 * BASE, T4, "transformer base", LENGTHS, shards=True),
    Assumed(T4S, "25gbit", PCIE3, 4 * RESNET, T4, "ResNet-50"),
)


def assign_hosts(pair: Pair) -> tuple[int, ...]:
    """Return the host of each worker."""
    return tuple(host for host in range(pair.hosts) for _ in range(pair.workers_per_host))


def build_cluster(assumed: Assumed, compute: float, size: float) -> ClusterProfile:
    """Return the cluster for these assumptions, with ``compute`` seconds per step and ``size`` bytes."""
    pair = assumed.pair
    local = 0.0 if assumed.size is None else STEP_PASSES * size / assumed.memory
    cluster = Cluster(
        format_lognormal_spec(compute, 0.0 if assumed.size is None else assumed.cv),
        link=assumed.link,
        latency=30e-6,
        hosts=assign_hosts(pair),
        inside=assumed.inside,
        inside_latency=5e-6,
    )
    combine = COMBINE_PASSES / STEP_PASSES * local
    work = ModelWorkload(size, local_seconds=local, combine_seconds=combine, pieces=assumed.pieces)
    return ClusterProfile(pair.hosts * pair.workers_per_host, cluster, work)


def build_methods(assumed: Assumed) -> tuple[SyncMethodSpec, SyncMethodSpec]:
    """Return the baseline and the faster method."""
    pair, hosts = assumed.pair, assign_hosts(assumed.pair)
    rounds = topology.build(assumed.sparse, len(hosts), hosts)
    if assumed.shards:  # two hosts that average with each other send one copy, as NCCL's trees do
        rounds = replace(rounds, hosts=hosts)
    bucket_bytes = math.inf if assumed.size is None else assumed.size / _BUCKETS
    baseline = SyncMethodSpec(rounds) if pair is GRADIENTS else SyncMethodSpec()
    if pair is AVERAGING:
        baseline = SyncMethodSpec(
            topology.build("complete", len(hosts)), bucket_bytes=bucket_bytes, order="awc"
        )
    return baseline, SyncMethodSpec(rounds, bucket_bytes=bucket_bytes, order="awc")


def predict_pair(assumed: Assumed) -> Prediction:
    """Fit the free value to the baseline, and predict the other time."""
    baseline, other = build_methods(assumed)
    target, size = assumed.pair.baseline, assumed.size

    def at(free: float) -> ClusterProfile:
        return build_cluster(assumed, 1e-9, free) if size is None else build_cluster(assumed, free, size)

    def seconds(free: float) -> float:
        return simulate_step_time(at(free), baseline)[0]

    least, most = (1.0, 1e10) if size is None else (1e-3 * target, target)
    if seconds(least) > target:
        return Prediction(assumed, "", seconds(least), math.nan)
    free = _bisect(seconds, target, least, most)
    words = f"{free / 1e6:.1f} MB" if size is None else f"{free / MS:.1f} ms computing"
    return Prediction(assumed, words, seconds(free), simulate_step_time(at(free), other)[0])


def _bisect(function: Callable[[float], float], target: float, least: float, most: float) -> float:
    for _ in range(_HALVINGS):
        middle = math.sqrt(least * most)
        least, most = (middle, most) if function(middle) < target else (least, middle)
    return math.sqrt(least * most)


TEXT_COLUMNS = ("pair", "assumed", "chosen")
NUMBER_COLUMNS = ("baseline, ms", "published, ms", "model, ms", "error", "gain", "model's")


def format_row(prediction: Prediction) -> tuple[str, ...]:
    """Return the cells for :data:`TEXT_COLUMNS` and :data:`NUMBER_COLUMNS`."""
    pair = prediction.assumed.pair
    published = f"{pair.baseline / MS:.2f}", f"{pair.other / MS:.2f}"
    chosen = prediction.free or f"none: {prediction.baseline / MS:.0f} ms without computing"
    model = error = gain = ""
    if prediction.free:
        model, error = f"{prediction.other / MS:.2f}", f"{prediction.error:+.1%}"
        gain = f"{1 - prediction.other / pair.baseline:.1%}"
    gained = f"{1 - pair.other / pair.baseline:.1%}"
    return pair.what, prediction.assumed.words, chosen, *published, model, error, gained, gain


def build_table(rows: list[tuple[str, ...]]) -> Table:
    """Return the rows as a table for the terminal."""
    shown = Table(*TEXT_COLUMNS)
    for heading in NUMBER_COLUMNS:
        shown.add_column(heading, justify="right")
    for cells in rows:
        shown.add_row(*cells)
    return shown


def to_json_row(prediction: Prediction) -> dict[str, Any]:
    """Return a row for the JSON file, with times in seconds; None if no value matches the baseline."""
    pair = prediction.assumed.pair
    return {
        "pair": pair.what,
        "assumed": prediction.assumed.words,
        "chosen": prediction.free or None,
        "baseline_seconds": pair.baseline,
        "published_seconds": pair.other,
        "model_seconds": prediction.other if prediction.free else None,
        "error": prediction.error if prediction.free else None,
    }


def plot_gains(predictions: list[Prediction], path: Path) -> None:
    """Plot the published and predicted gains over the baseline."""
    shown = [prediction for prediction in predictions if prediction.free]
    figure = pictures.create_figure(9, 0.35 * len(shown) + 0.8)
    axes, places = figure.subplots(), range(len(shown))
    published = [100 * (1 - own.assumed.pair.other / own.assumed.pair.baseline) for own in shown]
    model = [100 * (1 - own.other / own.assumed.pair.baseline) for own in shown]
    axes.plot(published, places, "k|", label="published", markersize=12)
    axes.plot(model, places, "o", label="model", fillstyle="none")
    names = [f"{own.assumed.pair.what.partition(',')[0]}: {own.assumed.words}" for own in shown]
    axes.set_yticks(places, names, fontsize=7)
    axes.invert_yaxis()
    axes.set(xlabel="% of the baseline's time that is gained", xlim=(0, 100))
    axes.grid(axis="x", alpha=0.3)
    axes.legend()
    pictures.save_figure(figure, path)


def main() -> None:
    """Print the table, and write the requested files."""
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=raw)
    parser.add_argument("--markdown", action="store_true", help="print Markdown")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the rows there")
    parser.add_argument("--png", type=Path, metavar="FILE", help="draw the gains there")
    arguments = parser.parse_args()
    predictions = [predict_pair(case) for case in CASES]
    rows = [format_row(prediction) for prediction in predictions]
    if arguments.json:
        files.write_json(arguments.json, {"rows": [to_json_row(prediction) for prediction in predictions]})
    if arguments.png:
        plot_gains(predictions, arguments.png)
    if arguments.markdown:
        for cells in ((*TEXT_COLUMNS, *NUMBER_COLUMNS), ("---",) * len(rows[0]), *rows):
            print(f"| {' | '.join(cells)} |")
    else:
        files.make_console(210).print(build_table(rows))


if __name__ == "__main__":
    main()

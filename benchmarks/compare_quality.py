"""Compare the validation loss of GPT-2 under All-Reduce and gossip at equal tokens, on the simulator.

All workers run in one process, on the same engine as real training, so a run needs no launcher and a grid of
runs can fill the cores of one machine. Each worker reads its own shard, and All-Reduce averages the gradients
of the same shards. The script reports the validation loss of the averaged model, and the steps that a run
needs to reach the final loss of the best All-Reduce run. Multiply those by the step time on your network
(`hf-decentral bench`) to get the time to that loss.

    python benchmarks/compare_quality.py --dataset my/texts --plan plan.yaml --output_dir found
    python benchmarks/compare_quality.py --output_dir found      # only print the results so far

A plan is a list of runs; a setting that is a list is a grid:

    - {method: allreduce, lr: [1e-3, 2e-3, 4e-3], seed: 0}
    - {method: dadamw, topology: aer, lr: [2e-3, 4e-3, 8e-3], seed: 0}
    - {method: accumadamw, topology: aer, accum: 4, horizon: steps, lr: 4e-3, seed: [0, 1, 2]}
    - {method: allreduce, gradients: int4, lr: 4e-3}
    - {method: allreduce, gradients: [plain, int1], look_ahead: [0, 0.5], lr: 4e-3}
    - {method: dadamw, topology: "then(aer, 1000, allreduce)", gradients: int4, lr: 4e-3}
"""

from __future__ import annotations

import itertools
import json
import math
import multiprocessing
import time
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from statistics import mean, stdev
from typing import Any

import torch
from rich.console import Console
from rich.table import Table
from simulated_all_reduce import SimulatedAllReduce
from torch import Tensor, nn
from torch.func import functional_call
from tqdm import tqdm
from transformers import GPT2Config, GPT2LMHeadModel, HfArgumentParser

from hf_decentral import topology as topologies
from hf_decentral.errors import SettingsError, exit_without_traceback
from hf_decentral.job.config.strategy import split_topology_and_switch_step
from hf_decentral.optimizers.accum_adam import AccumAdamW
from hf_decentral.sync.allreduce.look_ahead import OFFSET, LookAhead
from hf_decentral.sync.codecs.gradients.formats import build_format, is_quantized, resolve_look_ahead_setting
from hf_decentral.sync.codecs.gradients.tiles import compute_bits_per_element
from hf_decentral.sync.gossip import averaged, decentralize, gossip
from hf_decentral.sync.gossip.consensus import average_optimizer_state
from hf_decentral.sync.handlers.switch import build_gossip_phase
from hf_decentral.sync.transport import InMemoryTransport
from hf_decentral.tools.experiments.compare import time_to_loss
from hf_decentral.tools.text import TextData, load_text
from hf_decentral.utils.files import read_yaml_or_json, write_json

VOCABULARY = 2048
CONTEXTS = 512  # validation sequences
EVALUATIONS = 20  # per run
# Runs are compared only if they are equal in these settings.
SIZES = ("workers", "steps", "batch", "block", "layers", "width", "vocabulary", "heads")
# The file names of earlier releases lack these.
NEWER_SETTINGS = ("vocabulary", "final_rate", "heads", "contexts")


@dataclass
class Arguments:
    output_dir: str = field(
        metadata={"help": "folder of the results, one JSON file a run; runs found there are not repeated"}
    )
    plan: str | None = field(default=None, metadata={"help": "YAML list of runs"})
    dataset: str | None = field(default=None, metadata={"help": "text as pretrain_gpt2.py takes it"})
    jobs: int = field(default=2, metadata={"help": "runs at the same time, one thread each"})
    compile: bool = field(default=False, metadata={"help": "compile the replicas, which pays in long runs"})


@dataclass(frozen=True)
class Run:
    """The settings of one training run, which reads ``steps * workers * batch * block`` tokens."""

    method: str
    lr: float
    seed: int = 0
    topology: str = "aer"
    averaging: str = "plain"  # how gossip sends weights, such as int8 or top_k(0.01)
    gradients: str = "plain"  # how All-Reduce sends gradients: plain, int8 to int1, or powersgd:RANK
    accum: int = 4
    horizon: str = "windows"
    complete_steps: int = 0  # a first phase on the complete graph
    order: str = "awc"
    accum_warmup: int = 0  # accum = 1 until then
    beta1: float = 0.9
    beta2: float = 0.98
    embedding_scale: float = 1.0  # learning rate of the embeddings relative to the rest
    workers: int = 4
    steps: int = 2000
    batch: int = 2
    block: int = 64
    layers: int = 4
    width: int = 128
    weight_decay: float = 0.1
    warmup: int = 100
    vocabulary: int = VOCABULARY
    final_rate: float = 0.1  # as a share of lr
    heads: int = 0  # 0: one for each 32 of the width
    contexts: int = CONTEXTS
    look_ahead: float | None = None  # None: the default of `gradients`, as in training

    def __post_init__(self) -> None:
        share = (
            0
            if self.all_reduce_start is None
            else resolve_look_ahead_setting(self.gradients, self.look_ahead)
        )
        object.__setattr__(self, "look_ahead", float(share))

    @property
    def all_reduce_start(self) -> int | None:
        """The step from which gradients are averaged by All-Reduce, or None for pure gossip."""
        return 0 if self.method == "allreduce" else split_topology_and_switch_step(self.topology)[1]

    @property
    def replicas(self) -> int:
        """The number of model copies to simulate. Plain All-Reduce needs one, since its workers are equal."""
        return 1 if self.method == "allreduce" and self.gradients == "plain" else self.workers

    @property
    def name(self) -> str:
        """The name of the result file, which encodes every setting."""
        settings = asdict(self)
        ahead = f"-ahead{self.look_ahead:g}" if settings.pop("look_ahead") else ""
        if all(settings[name] == getattr(Run, name) for name in NEWER_SETTINGS):
            settings = {name: value for name, value in settings.items() if name not in NEWER_SETTINGS}
        return "-".join(f"{v:g}" if isinstance(v, float) else str(v) for v in settings.values()) + ahead


def load_data(dataset: str | None, vocabulary: int = VOCABULARY) -> TextData:
    """Tokenize the text with a BPE trained on it, unless the cache has it."""
    return load_text(dataset, f"bpe:{vocabulary}")


def get_learning_rate(run: Run, step: int) -> float:
    """Return the learning rate of a step: a linear warm-up, then a cosine decay to the final rate."""
    if step < run.warmup:
        return run.lr * (step + 1) / run.warmup
    done = (step - run.warmup) / max(1, run.steps - run.warmup)
    return run.lr * (run.final_rate + (1 - run.final_rate) / 2 * (1 + math.cos(math.pi * done)))


def make_param_groups(
    params: dict[str, nn.Parameter], dims: dict[str, int], run: Run
) -> list[dict[str, Any]]:
    """Return parameter groups without decay on norms and biases. ``dims`` has each unstacked ``ndim``."""
    vectors = [p for n, p in params.items() if dims[n] < 2]
    embeddings = [p for n, p in params.items() if "wte" in n or "wpe" in n]
    matrices = [p for n, p in params.items() if dims[n] >= 2 and not ("wte" in n or "wpe" in n)]
    return [
        {"params": matrices, "weight_decay": run.weight_decay, "scale": 1.0},
        {"params": embeddings, "weight_decay": run.weight_decay, "scale": run.embedding_scale},
        {"params": vectors, "weight_decay": 0.0, "scale": 1.0},
    ]


class StackedReplicas(nn.Module):
    """All workers' replicas of a model, with each parameter stacked to ``[W, *shape]``."""

    def __init__(self, model: GPT2LMHeadModel, replicas: int) -> None:
        super().__init__()
        self.inner = [model]  # in a list: not a submodule, its own parameters are never trained
        self.names = [n for n, _ in model.named_parameters()]
        self.rows = nn.ParameterList(
            p.detach().expand(replicas, *p.shape).clone() for _, p in model.named_parameters()
        )

    def compute_losses(self, ids: Tensor) -> list[Tensor]:
        """Return each replica's loss on its own batch ``ids[w]``."""
        split = [p.unbind(0) for p in self.rows]
        return [
            self._loss({n: s[w] for n, s in zip(self.names, split, strict=True)}, ids[w])
            for w in range(len(ids))
        ]

    def compile_losses(self) -> Callable[[Tensor], Tensor]:
        """Return a function that computes all replicas' losses in one compiled graph."""
        model = self.inner[0]
        model.set_attn_implementation("eager")  # the fused kernel has no rule for vmap on CPUs
        model.config.use_cache, model.loss_type = False, "ForCausalLM"  # else a warning breaks the graph
        compiled = torch.compile(torch.vmap(self._loss), fullgraph=True)
        return lambda ids: compiled(dict(zip(self.names, self.rows, strict=True)), ids)

    def _loss(self, params: dict[str, Tensor], ids: Tensor) -> Tensor:
        return functional_call(self.inner[0], params, kwargs={"input_ids": ids, "labels": ids}).loss


def build_model(run: Run) -> GPT2LMHeadModel:
    """Build one GPT-2, initialized from the run's seed."""
    torch.manual_seed(run.seed)
    config = GPT2Config(
        vocab_size=run.vocabulary, n_positions=run.block,
        n_embd=run.width, n_layer=run.layers, n_head=run.heads or run.width // 32,
        resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0, bos_token_id=0, eos_token_id=0,
        activation_function="gelu_pytorch_tanh",  # GPT-2's own function, in one kernel
    )  # fmt: skip
    return GPT2LMHeadModel(config)


def build_optimizer(run: Run, stack: StackedReplicas) -> torch.optim.Optimizer:
    """Build the run's optimizer, decentralized unless the method is All-Reduce."""
    named = dict(zip(stack.names, stack.rows, strict=True))
    grouped = make_param_groups(named, {n: p.dim() - 1 for n, p in named.items()}, run)
    if run.method == "allreduce":
        return torch.optim.AdamW(grouped, lr=run.lr, betas=(run.beta1, run.beta2))
    if run.all_reduce_start is None:
        topology = topologies.build(run.topology, run.workers)
    else:
        topology = build_gossip_phase(
            split_topology_and_switch_step(run.topology)[0], run.all_reduce_start, run.workers
        )
    if run.complete_steps:
        topology = topologies.then(topologies.build("complete", run.workers), run.complete_steps, topology)
    local: torch.optim.Optimizer
    if run.method == "dadamw":
        local = torch.optim.AdamW(grouped, lr=run.lr, betas=(run.beta1, run.beta2))
    else:
        local = AccumAdamW(
            grouped, lr=run.lr, betas=(run.beta1, run.beta2), accum=run.accum, horizon=run.horizon
        )
    return decentralize(
        local,
        topology,
        order=run.order,
        averaging=run.averaging,
        model=stack,
        transport=InMemoryTransport(run.workers),
    )


def train(run: Run, data: TextData, position: int, compiles: bool = False) -> dict[str, Any]:
    """Train one run, and return its settings, loss curve and traffic."""
    stack = StackedReplicas(build_model(run), run.replicas)
    optimizer = build_optimizer(run, stack)
    named = dict(zip(stack.names, stack.rows, strict=True))
    compiled = stack.compile_losses() if compiles else None
    exact = run.gradients == "plain" or run.gradients.startswith("powersgd")
    quantized = None if exact else SimulatedAllReduce(run.gradients, named.items())
    low_rank: dict[int, tuple[Tensor, Tensor]] = {}
    part = {"workers": run.workers, "seed": run.seed}
    shards = [data.make_train_batches(run.block, run.batch, worker=w, **part) for w in range(run.workers)]
    held_out = data.make_validation_batches(run.block, 64, limit=run.contexts)
    curve: list[dict[str, float]] = []
    recent: list[float] = []
    began = time.perf_counter()
    label = f"{run.method} {run.topology} {run.lr:g}"
    bar = tqdm(range(run.steps), desc=label, position=position, leave=False, mininterval=5)
    for step in bar:
        ids = torch.stack([next(shard) for shard in shards])  # [workers, batch, block]
        ids = ids.reshape(1, -1, run.block) if run.replicas == 1 else ids
        losses = compiled(ids) if compiled else torch.stack(stack.compute_losses(ids))
        losses.sum().backward()
        if run.replicas > 1 and run.all_reduce_start is not None and step >= run.all_reduce_start:
            if run.gradients.startswith("powersgd"):
                # Like the paper and torch's hook, start with uncompressed gradients.
                rank = int(run.gradients[9:]) if step >= run.steps // 10 else 0
                average_with_powersgd(stack, low_rank, rank)
            else:
                average_gradients({name: p.grad for name, p in named.items()}, quantized)
        clip_gradients(stack)
        step_optimizer(run, step, optimizer, stack)
        recent.append(float(losses.detach().mean()))
        if step + 1 in {run.steps * part // EVALUATIONS for part in range(1, EVALUATIONS + 1)}:
            curve.append(
                {"step": step + 1, "train_loss": mean(recent), "val_loss": evaluate(stack, held_out)}
            )
            recent = []
            bar.set_postfix(val=curve[-1]["val_loss"])
    gossips = run.method != "allreduce"
    return {
        **asdict(run),
        "val_loss": curve[-1]["val_loss"],
        "iterate_val_loss": evaluate_iterate(stack, optimizer, held_out) if run.look_ahead else None,
        "consensus_distance": gossip(optimizer).distance() if gossips else 0.0,
        "sent_bytes": gossip(optimizer).sent_bytes if gossips else None,
        "bits": count_gradient_bits(run, named, low_rank),
        "tokens": run.steps * run.workers * run.batch * run.block,
        "seconds": time.perf_counter() - began,
        "curve": curve,
    }


def count_gradient_bits(run: Run, named: dict[str, Tensor], low_rank: dict[int, Any]) -> float | None:
    """Return the bits per parameter that a compressed All-Reduce step sends, overhead included."""
    shapes = {name: p.shape[1:] for name, p in named.items()}
    if is_quantized(run.gradients):
        return compute_bits_per_element(
            dict(reversed(shapes.items())), run.workers, build_format(run.gradients), on_cpu=True
        )
    if not low_rank:
        return None
    rank = int(run.gradients.partition(":")[2])
    sent = sum(
        rank * sum(shape) if k in low_rank else shape.numel() for k, shape in enumerate(shapes.values())
    )
    return 32 * sent / sum(shape.numel() for shape in shapes.values())


def step_optimizer(run: Run, step: int, optimizer: torch.optim.Optimizer, stack: StackedReplicas) -> None:
    """Set the learning rate and take an optimizer step. Average the replicas at a switch to All-Reduce."""
    for group in optimizer.param_groups:
        group["lr"] = get_learning_rate(run, step) * group["scale"]
        if "accum" in group:
            group["accum"] = 1 if step < run.accum_warmup else run.accum
    if run.look_ahead and step == run.all_reduce_start:
        LookAhead(optimizer, run.look_ahead)
    optimizer.step()
    optimizer.zero_grad()
    if step + 1 == run.all_reduce_start:
        gossip(optimizer).average_parameters(stack)
        average_optimizer_state(optimizer, gossip(optimizer).transport)


@torch.no_grad()
def average_gradients(gradients: dict[str, Tensor], quantized: SimulatedAllReduce | None) -> None:
    """Give every replica the mean gradient."""
    if quantized is not None:
        quantized.reduce_(gradients)
        return
    for gradient in gradients.values():
        gradient.copy_(gradient.mean(0))


@torch.no_grad()
def average_with_powersgd(stack: StackedReplicas, kept: dict[int, tuple[Tensor, Tensor]], rank: int) -> None:
    """Average the gradients by PowerSGD (arXiv 1905.13727), as DDP's hook does. Rank 0 is uncompressed.

    Args:
        kept: the state of each matrix, by parameter index: the right factor, which starts the next power
            iteration, and the error feedback.
    """
    for k, p in enumerate(stack.rows):
        mean = p.grad.mean(0)
        if rank and mean.dim() == 2 and 2 * rank * sum(mean.shape) < mean.numel():
            if k not in kept:
                start = torch.randn(mean.shape[1], rank, generator=torch.Generator().manual_seed(k))
                kept[k] = start, torch.zeros_like(p)
            right, residual = kept[k]
            rows = p.grad + residual
            left = torch.linalg.qr((rows @ right).mean(0)).Q
            right = (rows.mT @ left).mean(0)
            mean = left @ right.mT
            kept[k] = right, rows - mean
        p.grad.copy_(mean.expand_as(p))


@torch.no_grad()
def clip_gradients(stack: StackedReplicas) -> None:
    """Clip each replica's gradient to a norm of at most 1."""
    grads = [p.grad for p in stack.rows if p.grad is not None]
    squared = torch.stack([g.flatten(1).square().sum(1) for g in grads]).sum(0)
    scale = (1.0 / (squared.sqrt() + 1e-6)).clamp(max=1.0)
    for g in grads:
        g.mul_(scale.view(-1, *[1] * (g.dim() - 1)))


@torch.no_grad()
def evaluate(stack: StackedReplicas, held_out: list[Tensor]) -> float:
    """Return the validation loss of the averaged model."""
    with averaged(stack):
        losses = [float(stack.compute_losses(part[None])[0]) * len(part) for part in held_out]
    return sum(losses) / sum(map(len, held_out))


@torch.no_grad()
def evaluate_iterate(
    stack: StackedReplicas, optimizer: torch.optim.Optimizer, held_out: list[Tensor]
) -> float:
    """Take the look-ahead off the weights for good, and return the validation loss there."""
    for p in stack.rows:
        p.sub_(optimizer.state[p].pop(OFFSET, 0))
    return evaluate(stack, held_out)


def read_plan(path: Path) -> list[dict[str, Any]]:
    """Return the rows of a plan in YAML or JSON."""
    try:
        plan = read_yaml_or_json(path)
        if not isinstance(plan, list) or not all(isinstance(row, dict) for row in plan):
            raise ValueError("it is not a list of mappings")
    except ValueError as error:
        raise SettingsError(
            f"the plan {str(path)!r} cannot be used ({error})",
            "expected a list of runs, such as `- {method: allreduce, lr: 1e-3}`",
            "see the examples in benchmarks/plans",
        ) from error
    return plan


def expand_plan(plan: list[dict[str, Any]]) -> list[Run]:
    """Return the distinct runs of a plan, with each list of values expanded into a grid."""
    runs = []
    for row in plan:
        keys = list(row)
        values = [v if isinstance(v, list) else [v] for v in row.values()]
        for combination in itertools.product(*values):
            setting = dict(zip(keys, combination, strict=True))
            runs.append(Run(**{**setting, "lr": float(setting["lr"])}))
    return list(dict.fromkeys(runs))


def run_job(job: tuple[int, Run, Path, Arguments]) -> None:
    """Train one run in a pool process, and write its result atomically."""
    position, run, folder, args = job
    torch.set_num_threads(1)
    result = train(run, load_data(args.dataset, run.vocabulary), position % 2, args.compile)
    write_json(folder / f"{run.name}.json", result)


def get_setting(result: dict[str, Any], name: str) -> Any:
    """Return a setting of a result, or its default if an older result lacks it."""
    return result.get(name, 0.0 if name == "look_ahead" else getattr(Run, name, ""))


def find_baselines(rows: Iterable[list[dict[str, Any]]]) -> dict[tuple[Any, ...], dict[int, float]]:
    """Return the final losses of the best plain All-Reduce setting, by run size and seed."""
    best: dict[tuple[Any, ...], dict[int, float]] = {}
    for results in rows:
        kind = [get_setting(results[0], name) for name in ("method", "gradients", "look_ahead")]
        if kind == ["allreduce", "plain", 0]:
            size = tuple(get_setting(results[0], name) for name in SIZES)
            losses = {result["seed"]: result["val_loss"] for result in results}
            best[size] = min(losses, best.get(size, losses), key=lambda seeds: mean(seeds.values()))
    return best


def format_steps_to_baseline(results: list[dict[str, Any]], losses: dict[int, float]) -> str:
    """Return the mean steps in which the seeds reach All-Reduce's loss, or a dash if one never does."""
    steps = []
    for result in results:
        places, reached = zip(*((point["step"], point["val_loss"]) for point in result["curve"]), strict=True)
        loss = losses.get(result["seed"]) or mean(losses.values() or [-math.inf])
        steps.append(time_to_loss(places, reached, loss))
    return "–" if None in steps else f"{mean(steps):.0f}"


def print_table(folder: Path) -> None:
    """Print one row per setting, with the mean and standard deviation over its seeds."""
    rows: dict[tuple[Any, ...], list[dict[str, Any]]] = {}
    settings = [f.name for f in fields(Run) if f.name != "seed"]
    for path in sorted(folder.glob("*.json")):
        result = json.loads(path.read_text())
        rows.setdefault(tuple(get_setting(result, name) for name in settings), []).append(result)
    varied = [k for k in range(len(settings)) if len({key[k] for key in rows}) > 1]
    headings = ("val loss", "seeds", "steps to All-Reduce's loss", "last tenth", "sent, MB", "bits")
    table = Table(*(settings[k] for k in varied), *headings)
    best = find_baselines(rows.values())
    for key, results in sorted(rows.items(), key=lambda row: str(row[0])):
        losses = [result["val_loss"] for result in results]
        spread = f" ± {stdev(losses):.4f}" if len(losses) > 1 else ""
        steps = format_steps_to_baseline(
            results, best.get(tuple(get_setting(results[0], name) for name in SIZES), {})
        )
        tail = mean(measure_final_improvement(result["curve"]) for result in results)
        shown = [str(key[k]) for k in varied]
        sent = [result["sent_bytes"] / 1e6 for result in results if result.get("sent_bytes")]
        megabytes = f"{mean(sent):.0f}" if sent else "–"
        bits = f"{results[0]['bits']:.2f}" if results[0].get("bits") else "–"
        table.add_row(
            *shown, f"{mean(losses):.4f}{spread}", str(len(losses)), steps, f"{tail:.2%}", megabytes, bits
        )
    Console(width=180).print(table)


def measure_final_improvement(curve: list[dict[str, float]]) -> float:
    """Return the relative drop of the validation loss in the last tenth of the steps."""
    before = next(point for point in curve if point["step"] >= curve[-1]["step"] * 9 // 10)
    return 1 - curve[-1]["val_loss"] / before["val_loss"]


def main() -> None:
    (args,) = HfArgumentParser(Arguments).parse_args_into_dataclasses()
    folder = Path(args.output_dir)
    folder.mkdir(parents=True, exist_ok=True)
    if args.plan:
        runs = expand_plan(read_plan(Path(args.plan)))
        runs = [run for run in runs if not (folder / f"{run.name}.json").exists()]
        for vocabulary in {run.vocabulary for run in runs}:
            load_data(args.dataset, vocabulary)  # once, before several jobs would
        jobs = [(k, run, folder, args) for k, run in enumerate(runs)]
        with multiprocessing.get_context("spawn").Pool(args.jobs, maxtasksperchild=1) as pool:
            for _ in tqdm(pool.imap_unordered(run_job, jobs), total=len(jobs), desc="runs", position=3):
                pass
    print_table(folder)


if __name__ == "__main__":
    with exit_without_traceback():
        main()

"""The tasks, sizes and training variants that ``reproduce`` and ``demo`` offer."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from hf_decentral import features
from hf_decentral import topology as topologies
from hf_decentral.errors import LaunchError, out_of_range_error
from hf_decentral.job.checkpoint.directory import (
    RUN_FOLDER_PREFIX,
    TRAINER_PREFIX,
)
from hf_decentral.job.config.settings import FLAG_FIELDS
from hf_decentral.job.config.strategy import AUTO, COMPRESSION
from hf_decentral.sync.codecs.gradients.formats import QUANTIZED, get_gradient_format_title
from hf_decentral.tools.bench.compare_methods import parse_method
from hf_decentral.tools.experiments import paper_steps
from hf_decentral.utils.files import read_config_dict

PACKAGE = Path(__file__).resolve().parents[2]
Flags = Mapping[str, Any]


@dataclass(frozen=True)
class TrainingVariant:
    """One training method to compare in an experiment, such as All-Reduce or gossip.

    The default optimizer is Adam for All-Reduce and AccumAdam for gossip.

    Attributes:
        label: the name in tables; ``{optim}`` is replaced by the optimizer that the run used.
        topology, averaging: None leaves it to the method or algorithm in ``flags``, or to ``topology=auto``.
        flags: the training script's flags that select this method.
    """

    label: str
    topology: str | None
    averaging: str | None = "plain"
    flags: Flags = field(default_factory=dict)

    @property
    def requires_training(self) -> bool:
        """Whether this variant trains the model; if not, it only evaluates it, and one seed is enough."""
        return not self.flags.get("eval_only")


ALONE = "alone"
"""The variant in which one worker takes the whole global batch."""
GOSSIP = "gossip"
"""The variant that chooses plain or streamed gossip for the link."""
GOSSIP_WITHOUT_EMULATION = {"topology": "complete", "averaging": "stream(10, 2)"}
"""Its flags where times are computed: ``auto`` would measure the loopback instead of the slow link."""


def _build_compared_variant(name: str) -> TrainingVariant:
    """Return the variant for a method of ``hf-decentral compare``."""
    method = parse_method(name)
    if method.rank:
        return TrainingVariant(method.label, "allreduce", flags={"powersgd_rank": method.rank})
    flags = {FLAG_FIELDS[setting]: value for setting, value in method.settings}
    if "algorithm" in flags:
        flags["optim"] = features.algorithms.build(name).optimizer
    return TrainingVariant(method.label, None, None, flags)


VARIANTS = {
    "allreduce": TrainingVariant("All-Reduce", "allreduce"),
    "allreduce+bf16": TrainingVariant("DDP bf16 hook", "allreduce", "bf16"),
    **{
        f"allreduce+{name}": TrainingVariant(get_gradient_format_title(name), "allreduce", name)
        for name in QUANTIZED
    },
    **{name: _build_compared_variant(name) for name in (AUTO, COMPRESSION)},
    "ddp_powersgd": _build_compared_variant("powersgd"),
    GOSSIP: TrainingVariant("{optim}, automatic gossip", AUTO, None),
    "gossip+int4": TrainingVariant("gossip in 4 bits", "one_peer_exponential", "int4", {"optim": "adamw"}),
    "dadam": TrainingVariant("{optim} on aer", "aer", flags={"optim": "adamw"}),
    "dadam_complete": TrainingVariant("{optim} on complete", "complete", flags={"optim": "adamw"}),
    "sgp": TrainingVariant("SGP", "one_peer_exponential", "push_sum", {"order": "atc", "optim": "adamw"}),
    ALONE: TrainingVariant("one machine", "allreduce"),
    "untouched": TrainingVariant("untouched", "allreduce", flags={"eval_only": True}),
}
_USUAL_VARIANTS = ("allreduce", "aer", "allreduce+int4")
_TINY_GPT2_VARIANTS = ("allreduce", "allreduce+bf16", "allreduce+int4", "aer")
_TABLE_2 = ("allreduce", "aer", "complete", "dadam", "dadam_complete")  # the paper's rows for translation


def get_variant(name: str) -> TrainingVariant:
    """Return an entry of ``VARIANTS``, PowerSGD with a rank, an algorithm, or ``TOPOLOGY[+AVERAGING]``."""
    if name in VARIANTS:
        return VARIANTS[name]
    if name.startswith(("powersgd", "ddp_powersgd")):
        # `hf-decentral bench` writes the rank after a colon, and `compare` in brackets.
        match = re.fullmatch(r"(?:ddp_)?powersgd(?:[:(]([1-9]\d{0,3})\)?)?", name)
        if match is None:
            raise out_of_range_error("--variants", name, "a rank of 1 to 9,999", "write ddp_powersgd:4")
        return _build_compared_variant(f"powersgd({match[1]})" if match[1] else "powersgd")
    topology, _, averaging = name.partition("+")
    if topology not in topologies.names() and name in features.algorithms.names():
        return _build_compared_variant(name)
    label = f"All-Reduce, {averaging}" if topology == "allreduce" else f"{{optim}} on {name}"
    return TrainingVariant(label, topology, averaging or "plain")


def get_folder_name(variant: str) -> str:
    """Return the name of a variant's run folder, without the seed."""
    return re.sub(r"[^\w.]", "_", variant)


def get_optimizer_family(optim: str) -> str:
    """Return an optimizer's base name, such as ``adam`` for dadamw, adamw_torch and the class AdamW."""
    family = optim.lower().partition("_")[0].removesuffix("w")
    return {"dadam": "adam", "dsgd": "sgd", "dmuon": "muon", "muonadam": "muon"}.get(family, family)


@dataclass(frozen=True)
class ModelSizePreset:
    """An experiment's defaults for one model size: its recipe, the methods to compare and the worker count.

    Attributes:
        recipe: the name of a hyperparameter file in scripts/recipes.
        flags: the training script's flags that override the recipe for all methods.
        gossip_flags: further overrides for the methods that gossip with the AccumAdam optimizer.
        needs_data: whether the user must give a dataset, because the bundled sample is too small.
        link_trial_flags: the script's flags for a few timed steps. A size that has them gets an emulated link
            that fits those steps, unless the user chooses one.
    """

    recipe: str
    variants: tuple[str, ...] = _USUAL_VARIANTS
    workers: int = 4
    hosts: int = 1
    flags: Flags = field(default_factory=dict)
    gossip_flags: Flags = field(default_factory=dict)
    needs_data: bool = False
    link_trial_flags: Flags = field(default_factory=dict)


@dataclass(frozen=True)
class TaskDefinition:
    """A task that experiments can run: its training script, the name of that script's validation-interval
    flag, the prefix of its checkpoint folders, and its model size presets.
    """

    script: str
    eval_flag: str
    checkpoint_prefix: str
    sizes: Mapping[str, ModelSizePreset]


QUICK = "quick"
TINY = "tiny"
UNTUNED = "tiny-untuned"
TASKS = {
    "gpt2": TaskDefinition(
        "pretrain_gpt2.py",
        "eval_every",
        RUN_FOLDER_PREFIX,
        {
            QUICK: ModelSizePreset(
                "gpt2_quick.yaml",
                ("allreduce", "aer", "allreduce+bf16", ALONE),
                workers=2,
                link_trial_flags={"max_steps": 150, "log_every": 25, "eval_every": 0, "eval_contexts": 32},
            ),
            TINY: ModelSizePreset("gpt2_tiny_tuned.yaml", _TINY_GPT2_VARIANTS),
            UNTUNED: ModelSizePreset(
                "gpt2_tiny.yaml",
                _TINY_GPT2_VARIANTS,
                flags={"max_steps": 200, "eval_every": 20, "eval_contexts": 256, "embedding_scale": 4},
                gossip_flags={"horizon": "steps"},  # the published horizon suits long runs
            ),
            "small": ModelSizePreset("gpt2_10m.yaml", needs_data=True),
            "medium": ModelSizePreset(
                "gpt2_medium.yaml", ("allreduce", "allreduce+bf16", "aer", ALONE), workers=2, needs_data=True
            ),
            "long": ModelSizePreset(
                "gpt2_long.yaml", ("allreduce", "allreduce+bf16", "aer", ALONE), needs_data=True
            ),
            "paper": ModelSizePreset("gpt2_small_paper.yaml", ("allreduce", "aer"), workers=16, hosts=4),
        },
    ),
    "translation": TaskDefinition(
        "finetune_translation.py",
        "eval_steps",
        TRAINER_PREFIX,
        {
            QUICK: ModelSizePreset(
                "t5_small_quick.yaml",
                ("allreduce", "aer", "untouched"),
                workers=2,
                link_trial_flags={"max_steps": 5, "time_only": True},
            ),
            TINY: ModelSizePreset("transformer_tiny_tuned.yaml"),
            UNTUNED: ModelSizePreset("transformer_tiny.yaml"),
            "small": ModelSizePreset(
                "t5_small.yaml",
                ("allreduce", "aer", "allreduce+int4", "untouched"),
                workers=2,
                needs_data=True,
            ),
            "paper": ModelSizePreset("transformer_base_paper.yaml", _TABLE_2, workers=16, hosts=4),
            "paper-en-fr": ModelSizePreset("transformer_big_paper.yaml", _TABLE_2, workers=16, hosts=4),
            "times": ModelSizePreset("transformer_base_times.yaml", tuple(paper_steps.METHODS)),
        },
    ),
}


def drop_replaced_dataset(recipe_values: Flags, flags: Flags) -> dict[str, Any]:
    """Return a recipe's values, without its dataset if the flags give a ``train_file`` instead."""
    replaced = ("dataset_name", "dataset_config_name", "dataset_revision") if flags.get("train_file") else ()
    return {name: value for name, value in recipe_values.items() if name not in replaced}


def read_recipe(name: str) -> dict[str, Any]:
    """Return the settings of a bundled recipe."""
    return read_config_dict(find_bundled_file("scripts", f"recipes/{name}"))


def find_bundled_file(folder: str, name: str) -> Path:
    """Return the path of a bundled script, recipe or launch file, in the wheel or in the repository.

    Raises:
        LaunchError: it is in neither place.
    """
    installed = PACKAGE / f"_{folder}" / name
    cloned = PACKAGE.parent / folder / name
    for path in (installed, cloned):
        if path.is_file():
            return path
    raise LaunchError(
        f"{str(installed)!r} does not exist",
        f"{folder}/{name} comes with the wheel and with the repository",
        "install the wheel again, or run from a clone of the repository",
    )

"""List TRL's trainers, and how the workers' own values of each metric combine to the one that DDP logs."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor

# tests/features/trl/test_trainers.py compares every row with stock DDP.
# The extra "trl" in pyproject.toml pins these.
TESTED_VERSIONS = ("1.20.", "1.21.")
TOKENS = "num_tokens"
Weight = Callable[[Sequence[Tensor]], Tensor | float]
"""Returns the weight of a worker's value, from the tensors that the method has gathered before logging it."""


class KnownTrainer(NamedTuple):
    """Describes the collectives of one of TRL's trainers.

    Attributes:
        methods: those whose own statements gather metrics.
        weights: by metric; any other is weighted by the size of the last tensor gathered.
        feeds_gradient: whether a collective must run, given the trainer, its position and its tensor.
        needs_peers: whether a trainer has any such collective, so that all workers need the same passes.
        is_mean_over_rows: whether a trainer's loss is one; None if it is not balanced as a loss of pairs.
        compares_samples: whether a trainer's loss of one sample depends on the others of its micro-batch.
        differences: the metrics that are one combined metric minus another.
        watched: the deferred attributes that TRL itself uses only in those methods and in ``log``.
    """

    module: str
    methods: tuple[str, ...]
    weights: Mapping[str, Weight]
    feeds_gradient: Callable[[Any, int, Tensor], bool] = lambda trainer, position, tensor: False
    needs_peers: Callable[[Any], bool] = lambda trainer: False
    is_mean_over_rows: Callable[[Any], bool] | None = None
    compares_samples: Callable[[Any], bool] = lambda trainer: False
    differences: Mapping[str, tuple[str, str]] = {}
    watched: tuple[str, ...] = ("_metrics", "_total_train_tokens")


def _weigh_by_value(index: int) -> Weight:
    return lambda gathered: gathered[index].flatten()[-1]  # a count, or a sum and its count


def _weigh_by_size(index: int) -> Weight:
    return lambda gathered: gathered[index].numel()


def _weigh_by_integer(index: int) -> Weight:
    return lambda gathered: [tensor for tensor in gathered if not tensor.is_floating_point()][index]


MINIMA = {
    "min_reward", "completions/min_length", "completions/min_terminated_length", "clip_ratio/low_min",
    "sampling/importance_sampling_ratio/min", "sampling/raw_importance_sampling_ratio/min",
}  # fmt: skip
MAXIMA = {
    "max_reward", "completions/max_length", "completions/max_terminated_length", "clip_ratio/high_max",
    "sampling/importance_sampling_ratio/max", "sampling/raw_importance_sampling_ratio/max",
    "sampling/sampling_logp_difference/max",
}  # fmt: skip
# Not aot and aot_unpaired, which sort a micro-batch, nor sft, which is a mean over its tokens.
DPO_MEANS_OVER_ROWS = {
    "sigmoid", "sigmoid_norm", "hinge", "ipo", "exo_pair", "nca_pair", "robust", "bco_pair", "sppo_hard",
    "apo_zero", "apo_down", "discopop", "udpo",
}  # fmt: skip
_GRPO_RATIOS = (
    "kl", "entropy", "clip_ratio/low_mean", "clip_ratio/high_mean", "clip_ratio/region_mean",
    "cispo_clip_ratio", "vespo/phi_seq_mean", "sampling/frac_modified_importance_sampling_ratio",
)  # fmt: skip
_STATISTICS = ("min", "mean", "max")
_GRPO_WITHOUT_NAN = (
    *("policy_loss", "clip_ratio/low_min", "clip_ratio/high_max"),
    *(f"sampling/{raw}importance_sampling_ratio/{name}" for raw in ("", "raw_") for name in _STATISTICS),
)
_GRPO_TERMINATED = [f"completions/{name}_terminated_length" for name in _STATISTICS]
_PREFERENCE_WEIGHTS = {
    "entropy": _weigh_by_value(-1),
    "logits/chosen": _weigh_by_value(-3),
    "logits/rejected": _weigh_by_value(-1),
}

SFT = KnownTrainer(
    "trl.trainer.sft_trainer",
    ("compute_loss",),
    dict.fromkeys(("entropy", "mean_token_accuracy"), _weigh_by_value(-3)),
)
DPO = KnownTrainer(
    "trl.trainer.dpo_trainer",
    ("_compute_loss",),
    _PREFERENCE_WEIGHTS | {"mean_token_accuracy": _weigh_by_value(-1)},
    is_mean_over_rows=lambda trainer: DPO_MEANS_OVER_ROWS.issuperset(trainer.loss_types),
    compares_samples=lambda trainer: bool({"aot", "aot_unpaired"} & {*getattr(trainer, "loss_types", ())}),
)
KTO = KnownTrainer(
    "trl.trainer.kto_trainer",
    ("_compute_loss",),
    _PREFERENCE_WEIGHTS
    | dict.fromkeys(("rewards/chosen", "logps/chosen"), _weigh_by_integer(-2))
    | dict.fromkeys(("rewards/rejected", "logps/rejected"), _weigh_by_integer(-1)),
    feeds_gradient=lambda trainer, position, tensor: trainer.calculate_KL and position == 0,
    needs_peers=lambda trainer: trainer.calculate_KL,
    differences={"rewards/margins": ("rewards/chosen", "rewards/rejected")},
)
REWARD = KnownTrainer(
    "trl.trainer.reward_trainer",
    ("compute_loss",),
    {"accuracy": _weigh_by_size(-2), "margin": _weigh_by_size(-3)},
    is_mean_over_rows=lambda trainer: True,
)
GRPO = KnownTrainer(
    "trl.trainer.grpo_trainer",
    ("_compute_loss", "_generate"),
    {
        **dict.fromkeys(_GRPO_RATIOS, _weigh_by_value(-1)),
        **dict.fromkeys(_GRPO_WITHOUT_NAN, lambda gathered: (~gathered[-1].isnan()).sum()),
        **dict.fromkeys(_GRPO_TERMINATED, lambda gathered: (~gathered[-1]).sum()),
        "tools/failure_frequency": _weigh_by_value(-2),
    },
    feeds_gradient=lambda trainer, position, tensor: tensor is trainer._entropy_window_stats,
    needs_peers=lambda trainer: True,
    watched=(),  # its training_step adds the step's time to the metrics
)


def find_known_trainer(trainer: object) -> KnownTrainer | None:
    """Return the row of a trainer's class or of one of its bases."""
    modules = {kind.__module__ for kind in type(trainer).__mro__}
    return next((row for row in (SFT, DPO, KTO, REWARD, GRPO) if row.module in modules), None)


def is_trl_version_tested() -> bool:
    """Return whether the table describes the TRL that this process has imported."""
    return str(sys.modules["trl"].__version__).startswith(TESTED_VERSIONS)

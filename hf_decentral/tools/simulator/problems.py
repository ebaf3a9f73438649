"""The table of built-in problems."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

from hf_decentral.errors import SettingsError
from hf_decentral.utils.names import NameRegistry, RegistryEntry

if TYPE_CHECKING:
    from hf_decentral.tools.simulator.base import Problem

TABLE = NameRegistry(
    "problem",
    {
        "bilinear": RegistryEntry(
            ".tools.simulator.games.build_bilinear_game", "a min-max game with a known equilibrium"
        ),
        "char-gpt": RegistryEntry(
            ".tools.simulator.networks.build_char_gpt", "a causal transformer on characters of a text"
        ),
        "logistic": RegistryEntry(
            ".tools.simulator.convex.build_logistic_problem", "logistic regression on synthetic data"
        ),
        "mnist-cnn": RegistryEntry(
            ".tools.simulator.networks.build_mnist_cnn", "a small convolutional network on digits"
        ),
        "mnist-mlp": RegistryEntry(".tools.simulator.networks.build_mnist_mlp", "an MLP on digits"),
        "quadratic": RegistryEntry(
            ".tools.simulator.convex.build_quadratic_problem", "quadratics with a known optimum"
        ),
    },
)
names = TABLE.names


def build(name: str, dim: int | None = None, seed: int = 0, **settings: Any) -> Problem:
    """Build a built-in problem by name.

    Args:
        name: one of :func:`names`.
        dim: the width of a network, or the number of features or parameters of a convex problem; the default
            is small.
        seed: seeds the initial parameters and any synthetic data.
        settings: further arguments of the function that builds it.

    Raises:
        SettingsError: an unknown name or setting, or a number out of its range.
        DataError: its data are missing.
    """
    make = TABLE[name].make
    known = [setting for setting in inspect.signature(make).parameters if setting not in ("dim", "seed")]
    for setting in settings:
        if setting not in known:
            raise SettingsError(
                f"problem {name!r} has no setting {setting!r}",
                f"it takes {', '.join(known)}",
                "leave it out or correct its name",
            )
    problem: Problem = make(seed=seed, **settings) if dim is None else make(dim, seed, **settings)
    return problem

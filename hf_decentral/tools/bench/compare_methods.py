"""The methods that ``hf-decentral compare`` can try on a script. Importing this does not import torch."""

from __future__ import annotations

import re
from typing import NamedTuple

from hf_decentral import features
from hf_decentral.errors import SettingsError, unknown_name_error
from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.utils.files import make_console
from hf_decentral.utils.names import split_outside_parentheses

STOCK = "stock"
ONE_MACHINE = "one_machine"
DEFAULT_METHODS = ONE_MACHINE, STOCK, "bf16_hook", "powersgd", "auto", "gossip"
FEWEST_STEPS = 20  # The first third is not timed, and `auto` chooses within six steps.
_POWERSGD_RANK = 32  # what Vogels et al. 2019 (arXiv 1905.13727) needed for a transformer's loss


class ComparedMethod(NamedTuple):
    """One row of the comparison.

    Attributes:
        name: as ``--methods`` takes it.
        label: as the table shows it.
        settings: this package's settings; without any, the script runs unpatched.
        hook: the hook of torch that DDP gets: ``bf16``, ``powersgd`` or none.
        rank: that of PowerSGD.
    """

    name: str
    label: str
    settings: tuple[tuple[str, str], ...] = ()
    hook: str = ""
    rank: int = 0

    @property
    def advice(self) -> str:
        """How a user gets this method."""
        if self.settings:
            return "Use " + " and ".join(f"`decentral_{name}: {value}`" for name, value in self.settings)
        if self.hook:
            return f"Use torch's {self.label}"
        return "Keep your job as it is" if self.name == STOCK else "Train on one machine"


def say(text: str) -> None:
    """Print a line of the comparison as it is, with no markup and no wrapping."""
    make_console().out(text, highlight=False)


def parse_methods(names: str) -> list[ComparedMethod]:
    """Return the methods of a list with commas. The user's job is always one of them.

    Raises:
        SettingsError: an unknown name.
    """
    given = split_outside_parentheses(names.lower())
    if not given:
        raise SettingsError(
            f"--methods {names!r} names no method",
            "expected names with commas between them",
            "give --methods auto,gossip, or leave the flag out",
        )
    # One machine comes first, since no link slows it, and so it can set the trial's length.
    first = [ONE_MACHINE] if ONE_MACHINE in given else []
    return [parse_method(name) for name in dict.fromkeys([*first, STOCK, *given])]


def parse_method(name: str) -> ComparedMethod:
    """Return the method of this name: a stock choice, a method, a gradient format or an algorithm."""
    if name == STOCK:
        return ComparedMethod(name, "your job")
    if name == ONE_MACHINE:
        return ComparedMethod(name, "one machine")
    if name == "bf16_hook":
        return ComparedMethod(name, "bf16 hook", hook="bf16")
    if powersgd := re.fullmatch(r"powersgd(?:\(([1-9]\d{0,3})\))?", name):
        rank = int(powersgd[1] or _POWERSGD_RANK)
        return ComparedMethod(name, f"PowerSGD (rank {rank})", hook="powersgd", rank=rank)
    if name in ("auto", "compression", "gossip"):
        return ComparedMethod(name, name, (("method", name),))
    if formats.is_gradient_format(name):
        averaging = formats.normalize_format_name(name)
        return ComparedMethod(name, name, (("method", "compression"), ("averaging", averaging)))

    algorithms = features.algorithms.names()
    if name not in algorithms:
        raise unknown_name_error(
            "method for --methods", name, [*DEFAULT_METHODS, *formats.FORMATS, *algorithms]
        )
    return ComparedMethod(name, name, (("algorithm", name),))

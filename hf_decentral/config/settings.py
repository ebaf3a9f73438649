"""Declare the settings of a run.

A new one takes a field in :class:`Settings` and a key in :class:`SettingsKwargs`.
The plugin's arguments, the environment, launch files, and the flags of the Trainer and the scripts follow.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import Field, dataclass, fields, make_dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, Optional, TypedDict, get_type_hints

from hf_decentral.codecs.gradients.formats import FORMATS, PLAIN
from hf_decentral.config.hosts import parse_hosts
from hf_decentral.config.options import option
from hf_decentral.config.strategy import SyncStrategy
from hf_decentral.config.values import (
    EQUAL,
    make_choice_parser,
    make_integer_parser,
    make_positive_float_parser,
    parse_averaging,
    parse_batch_balance_setting,
    parse_share,
    parse_string_setting,
    parse_switch,
    parse_topology,
)
from hf_decentral.engine import Order
from hf_decentral.optimizers import HORIZONS, LONG_RUN_STEPS
from hf_decentral.utils.network import COMM_TIMEOUT, JOIN_TIMEOUT, LIGHTHOUSE_COMM_TIMEOUT

if TYPE_CHECKING:
    from hf_decentral.optimizers.algorithms import Algorithm


def import_algorithms_module() -> Any:
    """Import and return the module that defines the named algorithms; most runs do not need it."""
    from hf_decentral.optimizers import algorithms

    return algorithms


@dataclass(frozen=True)
class Settings:
    """The resolved settings of a run. Each field has its help, its default and its parser.

    Attributes:
        sources: pairs of a setting's name and where it was found.
    """

    topology: str = option(
        "Who averages parameters with whom: aer, hierarchical, complete, one_peer_exponential, base_graph or "
        "ring; a schedule such as 'every(8, ring)' or 'then(complete, 500, aer)'; auto, chosen after "
        "measuring the first steps; or allreduce, to average gradients. See `hf-decentral topology show`.",
        "aer",
        parse=parse_topology,
    )
    accum: int = option(
        "Optimizer steps over which accumadam(w) accumulates gradients before it updates its moments.",
        4,
        parse=make_integer_parser("steps"),
    )
    horizon: str = option(
        "What the betas of accumadam(w) count: windows (as published) or steps. Unless this is given, betas "
        f"that a script chose for Adam count steps, but windows in a Trainer's run of {LONG_RUN_STEPS} steps "
        "or more.",
        "windows",
        parse=make_choice_parser(lambda: HORIZONS),
    )
    averaging: str = option(
        f"What is sent. All-Reduce takes {', '.join(FORMATS)}, or auto, which chooses among the first four "
        "by measurement; gossip takes those four, and methods such as top_k(0.01).",
        PLAIN,
        parse=parse_averaging,
    )
    order: str = option(
        "When gossip averages: awc (during the next gradient), atc (after the step) or cta (before the "
        "gradient).",
        Order.AWC.value,
        parse=make_choice_parser(lambda: [order.value for order in Order]),
    )
    comm_timeout: float = option(
        f"Seconds to wait for another worker. With a lighthouse the default is {LIGHTHOUSE_COMM_TIMEOUT:g}.",
        COMM_TIMEOUT,
        parse=make_positive_float_parser("seconds"),
    )
    hosts: int | tuple[int, ...] | None = option(
        "Number of hosts, or the workers of each, as 4,4,2. Default: detected.",
        parse=lambda name, value: parse_hosts(value),
        flag_type=str,
    )
    workers_per_host: int | None = option(
        "Workers on each host, beside the number of hosts.", parse=make_integer_parser("workers")
    )
    bucket_mb: float = option(
        "Megabytes of parameters that are exchanged as one bucket.",
        4.0,
        parse=make_positive_float_parser("megabytes"),
    )
    algorithm: str | None = option(
        "An algorithm from the literature, such as slowmo, diloco or choco; see `hf-decentral algorithms`. "
        "It chooses the settings and the optimizer that are not given.",
        parse=make_choice_parser(lambda: import_algorithms_module().names()),
    )
    period: int | None = option(
        "Steps from one round of the algorithm to the next. Default: its own.",
        parse=make_integer_parser("steps"),
    )
    delay: int | None = option(
        "Local steps that an exchange may take. Default: that of the order.",
        parse=make_integer_parser("steps"),
    )
    cluster: str | None = option(
        "File of `hf-decentral calibrate`, from which the topology auto chooses without measuring.",
        parse=parse_string_setting,
    )
    write_cluster: str | None = option(
        "File to which the topology auto writes what it measured, for `hf-decentral plan --cluster`.",
        parse=parse_string_setting,
    )
    sources: tuple[tuple[str, str], ...] = ()
    lighthouse: str | None = option(
        "HOST:PORT of `hf-decentral lighthouse`, with which training survives lost hosts.",
        parse=parse_string_setting,
    )
    slot: int | None = option(
        "With a lighthouse, the number of this host, from 0.", parse=make_integer_parser("", 0)
    )
    slots: int | None = option("With a lighthouse, the number of hosts.", parse=make_integer_parser("hosts"))
    join_timeout: float | None = option(
        "With a lighthouse, seconds to wait for a majority or for a host that compiles. "
        f"Default: {JOIN_TIMEOUT:g}.",
        parse=make_positive_float_parser("seconds"),
    )
    balance: str = option(
        "How a step's rows are shared among workers: equal; speed, as measured; or fixed, as 3,1.",
        EQUAL,
        parse=parse_batch_balance_setting,
    )
    look_ahead: float | None = option(
        "Share of a step by which weights lead the optimizer under All-Reduce. Default: 0.5 below 4 bits "
        "with Adam or AdamW.",
        parse=parse_share,
    )
    balance_loss: str | None = option(
        "What your own loss is, so that balance may split micro-batches: sum (also if divided by "
        "num_items_in_batch), mean_over_labels or mean_over_rows; other keeps them whole.",
        parse=make_choice_parser(lambda: ("sum", "mean_over_labels", "mean_over_rows", "other")),
    )
    same_batch: bool = option(
        "Whether a Trainer's workers share the batch of one worker alone, and so keep its rows, steps and "
        "schedule. Otherwise each worker adds a batch, as in DDP.",
        False,
        parse=parse_switch,
    )

    @cached_property
    def strategy(self) -> SyncStrategy:
        """How the workers synchronize (gossip, All-Reduce or both), from ``topology`` and ``averaging``."""
        return SyncStrategy.parse(self.topology, self.averaging)

    @property
    def has_auto_topology(self) -> bool:
        """Whether ``topology`` contains ``"auto"``, so that the run chooses it from measurements."""
        return self.strategy.has_auto_topology

    def build_algorithm(self) -> Algorithm | None:
        """Return the algorithm that the ``algorithm`` setting names, or None if it is not set."""
        return None if self.algorithm is None else import_algorithms_module().build(self.algorithm)

    def choose_window(self, default_horizon: str) -> dict[str, Any]:
        """Return ``accum`` and ``horizon`` for an AccumAdam that takes over a script's settings of Adam."""
        horizon = self.horizon if self.is_explicitly_set("horizon") else default_horizon
        return {"accum": self.accum, "horizon": horizon}

    def has_one_worker(self, processes: int) -> bool:
        """Return whether a launch of this many processes trains alone, also counting a lighthouse's hosts."""
        return processes <= 1 and (self.slots or 1) == 1

    def is_explicitly_set(self, name: str) -> bool:
        """Return whether the user or a named algorithm has set the setting ``name``."""
        return dict(self.sources).get(name, "default") != "default"

    def describe(self) -> str:
        """Return all settings with their sources, on one line."""
        shown = {name: getattr(self, name) for name, _ in self.sources}
        if isinstance(self.hosts, tuple):
            shown["hosts"] = ",".join(map(str, self.hosts))
        elif self.hosts is None:
            shown["hosts"] = "found"
        if self.strategy.gossip_averaging not in (None, self.averaging):
            shown["averaging"] = f"{self.averaging} after gossip in {self.strategy.gossip_averaging}"
        return ", ".join(f"{n}={shown[n]} ({source})" for n, source in self.sources if shown[n] is not None)


class SettingsKwargs(TypedDict, total=False):
    """Types of the plugin's keyword settings, for editors and type checkers. None means not given."""

    accum: int | None
    horizon: str | None
    averaging: str | None
    look_ahead: float | None
    order: str | None
    comm_timeout: float | None
    hosts: str | int | Sequence[int] | None
    workers_per_host: int | None
    bucket_mb: float | None
    algorithm: str | None
    period: int | None
    delay: int | None
    cluster: str | None
    write_cluster: str | None
    lighthouse: str | None
    slot: int | None
    slots: int | None
    join_timeout: float | None
    balance: str | Sequence[float] | None
    balance_loss: str | None
    same_batch: bool | None


FIELDS = {field.name: field for field in fields(Settings) if field.metadata}
NAMES = tuple(FIELDS)


def parse_setting(name: str, value: Any) -> Any:
    """Convert ``value`` to the type of the setting ``name``; raise SettingsError if it is invalid."""
    return None if value is None else FIELDS[name].metadata["parse"](name, value)


def _make_flag_field(field: Field[Any]) -> tuple[str, Any, Any]:
    kind = field.metadata.get("flag_type") or get_type_hints(Settings)[field.name]
    default = "" if field.default is None else f" Default: {str(field.default).removesuffix('.0')}."
    return field.name, Optional[kind], option(field.metadata["help"] + default)  # noqa: UP045


SettingFlags: Any = make_dataclass(
    "SettingFlags", map(_make_flag_field, FIELDS.values()), kw_only=True, repr=False
)
"""A base for a script's dataclass of flags. A setting is None unless given, so other sources apply."""


def get_settings_from_flags(flags: object) -> dict[str, Any]:
    """Return this package's settings from parsed command-line flags, as the plugin's keyword arguments."""
    return {name: getattr(flags, name, None) for name in NAMES}

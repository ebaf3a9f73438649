"""Declare the settings of a run.

A new one takes a field in :class:`Settings` and a key in :class:`SettingsKwargs`.
The plugin's arguments, the environment, launch files, and the flags of the Trainer and the scripts follow.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import Field, dataclass, fields, make_dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, Optional, TypedDict, get_type_hints

from hf_decentral import features
from hf_decentral.job.config.hosts import parse_hosts
from hf_decentral.job.config.options import option
from hf_decentral.job.config.strategy import ALLREDUCE, AUTO, GPUS, METHODS, NODES, SyncStrategy
from hf_decentral.job.config.values import (
    EQUAL,
    make_choice_parser,
    make_integer_parser,
    make_positive_float_parser,
    parse_averaging,
    parse_batch_balance_setting,
    parse_seed,
    parse_share,
    parse_string_setting,
    parse_switch,
    parse_topology,
)
from hf_decentral.optimizers import HORIZONS, SHORT, USUAL_WINDOW, choose_short_window
from hf_decentral.sync.codecs.gradients.formats import AUTO_FORMAT, FORMATS, PLAIN
from hf_decentral.sync.gossip import Order
from hf_decentral.utils.network import COMM_TIMEOUT, JOIN_TIMEOUT, LIGHTHOUSE_COMM_TIMEOUT

if TYPE_CHECKING:
    from hf_decentral.optimizers.algorithms import Algorithm


@dataclass(frozen=True)
class Settings:
    """The resolved settings of a run. Each field has its help, its default and its parser.

    Attributes:
        sources: pairs of a setting's name and where it was found.
    """

    method: str | None = option(
        "How a job saves time on a slow link. With `auto` it tries methods on its own steps, and takes "
        "gradient compression, gossip or neither. `compression` and `gossip` fix the kind of method, and "
        "`off` is the stock job.",
        parse=make_choice_parser(lambda: METHODS),
    )
    topology: str = option(
        "How workers synchronize. `allreduce` averages gradients. On any other topology workers gossip: each "
        "averages its weights with a few others. These include aer, hierarchical, complete, "
        "one_peer_exponential, base_graph and ring, and schedules such as `every(8, ring)` or "
        "`then(complete, 500, aer)`; `hf-decentral topology show` draws them. `auto` chooses a gossip "
        "topology after measuring the first steps, or streamed gossip on a slow link.",
        "aer",
        parse=parse_topology,
    )
    accum: int = option(
        "The window of accumadam(w): the optimizer steps from one update of its second moment to the next. "
        "Without this and `horizon`, a run takes up to as many as it has workers, from 4 to 16.",
        USUAL_WINDOW,
        parse=make_integer_parser("steps"),
    )
    horizon: str = option(
        "The rule of accumadam(w): short (our variant), windows (as published), or steps (as published, but "
        "the betas count steps, as Adam's do).",
        SHORT,
        parse=make_choice_parser(lambda: HORIZONS),
    )
    averaging: str = option(
        f"The compression format of what workers send. All-Reduce takes {', '.join(FORMATS)}, or `auto`, "
        "which chooses by measurement. Gossip takes the first four, and methods such as `top_k(0.01)` or "
        "`stream(25, 2)`.",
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
        f"Seconds to wait for another worker. The default is `{LIGHTHOUSE_COMM_TIMEOUT:g}` with --elastic or "
        "a lighthouse. Otherwise it rises to the timeout of the script's process group, such as a Trainer's "
        "`ddp_timeout`.",
        COMM_TIMEOUT,
        parse=make_positive_float_parser("seconds"),
    )
    hosts: int | tuple[int, ...] | None = option(
        "Which workers share a machine: the number of machines, or the workers of each, such as 4,4,2. "
        "Default: detected.",
        parse=lambda name, value: parse_hosts(value),
        flag_type=str,
    )
    workers_per_host: int | None = option(
        "Workers on each machine, if `hosts` is a number. Default: detected.",
        parse=make_integer_parser("workers"),
    )
    bucket_mb: float = option(
        "The size of the buckets in which data is sent, in megabytes.",
        4.0,
        parse=make_positive_float_parser("megabytes"),
    )
    algorithm: str | None = option(
        "A published algorithm, such as slowmo, diloco or choco; see `hf-decentral algorithms`. "
        "It chooses the settings and the optimizer that are not given.",
        parse=make_choice_parser(lambda: features.algorithms.names()),
    )
    period: int | None = option(
        "Steps from one exchange of the algorithm to the next. Default: the algorithm's.",
        parse=make_integer_parser("steps"),
    )
    delay: int | None = option(
        "Local steps that a gossip exchange may take. Default: the one that `order` implies.",
        parse=make_integer_parser("steps"),
    )
    cluster: str | None = option(
        "A file of `hf-decentral calibrate`, from which `topology=auto` chooses without measuring.",
        parse=parse_string_setting,
    )
    write_cluster: str | None = option(
        "A file to which `topology=auto` writes its measurements, for `hf-decentral plan --cluster`.",
        parse=parse_string_setting,
    )
    sources: tuple[tuple[str, str], ...] = ()
    lighthouse: str | None = option(
        "HOST:PORT of the lighthouse, the coordinator with which training survives machine failures. "
        "`launch --elastic` sets this, `slot` and `slots`.",
        parse=parse_string_setting,
    )
    slot: int | None = option(
        "With a lighthouse, the number of this machine, from 0.", parse=make_integer_parser("", 0)
    )
    slots: int | None = option(
        "With a lighthouse, the number of machines.", parse=make_integer_parser("hosts")
    )
    join_timeout: float | None = option(
        "With --elastic or a lighthouse, seconds to wait for a majority of the machines, or for one that "
        f"compiles. Default: {JOIN_TIMEOUT:g}.",
        parse=make_positive_float_parser("seconds"),
    )
    balance: str = option(
        "How workers share a step's samples: `equal`, by measured `speed`, or in fixed shares such as 3,1.",
        EQUAL,
        parse=parse_batch_balance_setting,
    )
    look_ahead: float | None = option(
        "The fraction of a step by which training passes lead the optimizer under All-Reduce. Default: 0.5 "
        "for Adam and AdamW below 4 bits, 1 in `split`, less if beta1 is below 0.8, and otherwise 0.",
        parse=parse_share,
    )
    balance_loss: str | None = option(
        "Declares a custom loss, so that `balance` may split micro-batches: `sum` (also if divided by "
        "`num_items_in_batch`), `mean_over_labels`, or `mean_over_rows` for a mean over samples. `other` "
        "keeps micro-batches whole.",
        parse=make_choice_parser(lambda: ("sum", "mean_over_labels", "mean_over_rows", "other")),
    )
    same_batch: bool = option(
        "Whether a Trainer's workers split the batch of a single-GPU run, so that samples, steps and the "
        "learning rate schedule stay the same. Otherwise each worker adds a batch, as in DDP.",
        False,
        parse=parse_switch,
    )
    script_seed: int = option(
        "Under `same_batch`, the seed of whatever the script does not seed itself. Give both settings to the "
        "launcher; this one cannot be an argument of the script.",
        42,
        parse=parse_seed,
    )
    gossip_between: str | None = option(
        "What a gossip worker is. With `nodes`, the GPUs of a node average their gradients and share an "
        "optimizer. With `gpus`, each has its own, as in the paper. Default: `nodes` for `topology=auto` and "
        "streams on several nodes, and otherwise `gpus`.",
        parse=make_choice_parser(lambda: (NODES, GPUS)),
    )

    @cached_property
    def strategy(self) -> SyncStrategy:
        """How the workers synchronize (gossip, All-Reduce or both), from ``topology`` and ``averaging``."""
        return SyncStrategy.parse(self.topology, self.averaging)

    @property
    def has_auto_topology(self) -> bool:
        """Whether ``topology`` contains ``"auto"``, so that the run chooses it from measurements."""
        return self.strategy.has_auto_topology

    @property
    def chooses_method(self) -> bool:
        """Whether the run may also take gossip or stay the stock job, and not only a format."""
        return (self.method, self.topology, self.averaging) == (AUTO, ALLREDUCE, AUTO_FORMAT)

    def build_algorithm(self) -> Algorithm | None:
        """Return the algorithm that the ``algorithm`` setting names, or None if it is not set."""
        return None if self.algorithm is None else features.algorithms.build(self.algorithm)

    @property
    def is_accum_set_by_user(self) -> bool:
        """Whether the user has set ``accum``. Without ``sources``, any value but the default counts."""
        return self.is_explicitly_set("accum") or self.accum != Settings.accum

    def choose_accum_and_horizon(self, workers: int = 1, steps: int = 0) -> dict[str, Any]:
        """Return AccumAdam's ``accum`` and ``horizon``.

        Args:
            workers: the number of workers that gossip, each with its own optimizer.
            steps: the run's length; 0 if it is unknown.
        """
        if self.is_accum_set_by_user or self.is_explicitly_set("horizon"):
            return {"accum": self.accum, "horizon": self.horizon}
        return {"accum": choose_short_window(workers, steps), "horizon": self.horizon}

    def has_one_worker(self, processes: int) -> bool:
        """Return whether the whole run has one worker: a single process, and no other elastic host."""
        return processes <= 1 and (self.slots or 1) == 1

    def is_explicitly_set(self, name: str) -> bool:
        """Return whether the user or a named algorithm has set the setting ``name``."""
        return dict(self.sources).get(name, "default") != "default"

    def describe(self) -> str:
        """Return all settings with their sources, on one line."""
        values = {name: getattr(self, name) for name, _ in self.sources}
        if isinstance(self.hosts, tuple):
            values["hosts"] = ",".join(map(str, self.hosts))
        elif self.hosts is None:
            values["hosts"] = "found"
        if self.strategy.gossip_averaging not in (None, self.averaging):
            values["averaging"] = f"{self.averaging} after gossip in {self.strategy.gossip_averaging}"
        return ", ".join(
            f"{name}={values[name]} ({source})" for name, source in self.sources if values[name] is not None
        )


class SettingsKwargs(TypedDict, total=False):
    """Types of the plugin's keyword settings, for editors and type checkers. None means not given."""

    method: str | None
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
    script_seed: int | None
    gossip_between: str | None


FIELDS = {field.name: field for field in fields(Settings) if field.metadata}
NAMES = tuple(FIELDS)


def parse_setting(name: str, value: Any) -> Any:
    """Convert ``value`` to the type of the setting ``name``; raise SettingsError if it is invalid."""
    return None if value is None else FIELDS[name].metadata["parse"](name, value)


FLAG_FIELDS = {name: name for name in NAMES} | {"method": "decentral_method"}
"""Each setting's field in a dataclass of flags. Many scripts have a field `method` of their own."""


class _MethodFlag(argparse.Action):
    """The flag ``--decentral_method``, which also takes ``--method`` unless that is the script's."""

    # argparse reads `--method` as short for this name, unless the parser has a flag of exactly that name.
    SHORT_NAME = "--method="

    def __call__(
        self, parser: Any, namespace: argparse.Namespace, value: Any, option_string: str | None = None
    ) -> None:
        if option_string == self.SHORT_NAME and value not in METHODS:
            # The script may pass the arguments that remain to another parser.
            remaining = vars(namespace).setdefault(argparse._UNRECOGNIZED_ARGS_ATTR, [])
            remaining += ["--method", value]
        else:
            setattr(namespace, self.dest, value)


def _make_flag_field(field: Field[Any]) -> tuple[str, Any, Any]:
    flag_type = field.metadata.get("flag_type") or get_type_hints(Settings)[field.name]
    default_text = "" if field.default is None else f" Default: {str(field.default).removesuffix('.0')}."
    extra: dict[str, Any] = {}
    if field.name == "method":
        extra = {"action": _MethodFlag, "aliases": [_MethodFlag.SHORT_NAME], "metavar": "METHOD"}
    flag = option(field.metadata["help"] + default_text, **extra)
    return FLAG_FIELDS[field.name], Optional[flag_type], flag  # noqa: UP045


SettingFlags: Any = make_dataclass(
    "SettingFlags", map(_make_flag_field, FIELDS.values()), kw_only=True, repr=False
)
"""A base for a script's dataclass of flags. A setting is None unless given, so other sources apply."""


def get_settings_from_flags(flags: object) -> dict[str, Any]:
    """Return this package's settings from parsed command-line flags, as the plugin's keyword arguments."""
    return {name: getattr(flags, field, None) for name, field in FLAG_FIELDS.items()}

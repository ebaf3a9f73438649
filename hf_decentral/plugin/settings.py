"""The settings of a run, each taken from the first place that has it.

An argument in the code, then the environment (``DECENTRAL_TOPOLOGY=ring``), then the file named by
``DECENTRAL_CONFIG``, then the file with which ``accelerate launch`` was called, then the default. A named
algorithm of the literature comes before the defaults.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any, TypedDict

from hf_decentral import averaging, topology
from hf_decentral.averaging.rules import split
from hf_decentral.codecs.gradient_only import GRADIENT_ONLY, check_for_gossip, for_gossip
from hf_decentral.elastic.config import COMM_TIMEOUT, split_address
from hf_decentral.engine import Order
from hf_decentral.engine.all_reduce import CODES
from hf_decentral.errors import SettingsError, no_period, out_of_range, unknown_name
from hf_decentral.optimizers import algorithms
from hf_decentral.optimizers.accum_adam import HORIZONS
from hf_decentral.plugin import launch
from hf_decentral.plugin.launch_file import PREFIX, read_settings
from hf_decentral.timing.candidates import HOOKS, PLAIN

ALLREDUCE = "allreduce"
"""The topology that is none: Accelerate's own All-Reduce, as a baseline."""

AUTO = "auto"
"""The topology that is chosen when the run knows its cluster; an algorithm writes its schedule around it."""

# Set by `hf-decentral launch`: the averaging of a run that uses All-Reduce because nothing names a topology.
_DEFAULT_AVERAGING = "DECENTRAL_DEFAULT_AVERAGING"


@dataclass(frozen=True)
class Settings:
    """How a run averages.

    Attributes:
        topology: who averages with whom, or ``"allreduce"``, or ``"auto"``: chosen by what the first steps
            show, or by what is known of the cluster.
        accum: optimizer steps for which AccumAdam gathers gradients before it commits its moments.
        horizon: whether AccumAdam's betas count ``"windows"`` (as published) or ``"steps"`` (betas ** accum).
        averaging: what is sent and how it is combined.
        order: where the average stands relative to the local step.
        comm_timeout: longest wait for a neighbour, in seconds.
        hosts: the number of hosts, or the workers of each; None: found.
        workers_per_host: how many workers each of these hosts has.
        bucket_mb: megabytes of parameters that are exchanged as one.
        algorithm: an algorithm of the literature, which says what of the above is not given.
        period: steps from one of its rounds to the next; None: its own.
        delay: local steps that an exchange travels; None: as the order says.
        cluster: the file that tells of the cluster, for ``"auto"``; None: the first steps show it.
        write_cluster: the file to which ``"auto"`` writes what the first steps show.
        sources: where each setting was found.
        lighthouse: ``HOST:PORT`` of ``hf-decentral lighthouse``, with which training survives lost hosts.
        slot: with a lighthouse, the number of this host, from 0.
        slots: with a lighthouse, the number of hosts.
        join_timeout: with a lighthouse, seconds to wait for a majority or a host that compiles; None: 1800.
    """

    topology: str = "aer"
    accum: int = 4
    horizon: str = "windows"
    averaging: str = PLAIN
    order: str = "awc"
    comm_timeout: float = 600.0
    hosts: int | tuple[int, ...] | None = None
    workers_per_host: int | None = None
    bucket_mb: float = 4.0
    algorithm: str | None = None
    period: int | None = None
    delay: int | None = None
    cluster: str | None = None
    write_cluster: str | None = None
    sources: tuple[tuple[str, str], ...] = ()
    lighthouse: str | None = None
    slot: int | None = None
    slots: int | None = None
    join_timeout: float | None = None

    @property
    def auto(self) -> bool:
        """Whether the topology is yet to be chosen."""
        return is_auto(self.topology)

    def fixed(self, name: str) -> bool:
        """Whether somebody, or an algorithm, has said what a setting is."""
        return dict(self.sources).get(name, "default") != "default"

    def describe(self) -> str:
        """All settings with their sources, on one line."""
        shown = {name: getattr(self, name) for name, _ in self.sources}
        if isinstance(self.hosts, tuple):
            shown["hosts"] = ",".join(map(str, self.hosts))
        elif self.hosts is None:
            shown["hosts"] = "found"
        if self.averaging in GRADIENT_ONLY and then_allreduce(self.topology)[1] is not None:
            shown["averaging"] = f"{self.averaging} after gossip in {for_gossip(self.averaging)}"
        return ", ".join(f"{n}={shown[n]} ({source})" for n, source in self.sources if shown[n] is not None)


NAMES = tuple(field.name for field in fields(Settings) if field.name != "sources")


class Given(TypedDict, total=False):
    """The settings beside the topology as arguments; None stands for one that is left out."""

    accum: int | None
    horizon: str | None
    averaging: str | None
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


# ---- where settings are found ----


def resolve(explicit: Mapping[str, Any], environment: Mapping[str, str] | None = None) -> Settings:
    """Find every setting.

    Args:
        explicit: arguments; None stands for one that was not given.
        environment: None: that of this process.

    Raises:
        SettingsError: an unknown name (the nearest is offered), a value out of range, an unusable file, or
            settings that do not go together.
    """
    _check_names("setting", explicit)
    places = [
        ("argument", {name: value for name, value in explicit.items() if value is not None}),
        *_launch_places(os.environ if environment is None else environment),
        ("default", {name: getattr(Settings, name) for name in NAMES}),
    ]
    ranks = {name: next(k for k, (_, place) in enumerate(places) if name in place) for name in NAMES}
    sources = {name: places[rank][0] for name, rank in ranks.items()}
    values = {name: _checked(name, places[rank][1][name]) for name, rank in ranks.items()}
    _apply_algorithm(values, sources, ranks)
    _combine(values, sources, ranks)
    _require_allreduce(values, sources)
    _combine_elastic(values, sources)
    return Settings(**values, sources=tuple(sources.items()))


def named() -> dict[str, tuple[Any, str]]:
    """Return the unchecked value and the source of each setting that the environment or a file names."""
    places = reversed(_launch_places(os.environ))
    found = {name: (value, source) for source, place in places for name, value in place.items()}
    default = os.environ.get(_DEFAULT_AVERAGING)
    return {"averaging": (default, _DEFAULT_AVERAGING)} | found if default else found


def check_values(values: Mapping[str, Any]) -> None:
    """Check each name and value by itself; whether they go together may depend on the script."""
    _check_names("setting", values)
    for name, value in values.items():
        _checked(name, value)


def allreduce_by_default(run: Settings) -> Settings:
    """Return the settings for a script written for DDP: All-Reduce, unless a topology is named."""
    if run.fixed("topology"):
        return run
    if default := os.environ.get(_DEFAULT_AVERAGING):
        chosen = ["topology"] if run.fixed("averaging") else ["topology", "averaging"]
        sources = dict(run.sources) | dict.fromkeys(chosen, _DEFAULT_AVERAGING)
        averaging = run.averaging if run.fixed("averaging") else default
        run = replace(run, averaging=averaging, sources=tuple(sources.items()))
    return replace(run, topology=ALLREDUCE, averaging=of_gradients(run.averaging))


def _launch_places(environment: Mapping[str, str]) -> list[tuple[str, dict[str, Any]]]:
    """Return the settings of the environment and of the files, highest precedence first."""
    own = {key.lower(): value for key, value in environment.items() if key.startswith(PREFIX.upper())}
    config = own.pop(f"{PREFIX}config", "")
    own.pop(_DEFAULT_AVERAGING.lower(), None)
    _check_names("setting in the environment:", own, PREFIX, ("config",))
    places = [("environment", {key.removeprefix(PREFIX): value for key, value in own.items() if value})]
    if config:
        places.append((config, read_settings(Path(config), "DECENTRAL_CONFIG", NAMES, plain=True)))
    path = launch.launcher_config()
    if path is not None:
        places.append((str(path), read_settings(path, "accelerate launch --config_file", NAMES, plain=False)))
    return places


def _check_names(what: str, given: Iterable[str], prefix: str = "", others: Sequence[str] = ()) -> None:
    known = [prefix + name for name in (*NAMES, *others)]
    for name in given:
        if name not in known:
            raise unknown_name(what, name, known)


_NUMBERS: dict[str, tuple[type[int | float], str]] = {
    "accum": (int, "a whole number of steps, 1 or more"),
    "period": (int, "a whole number of steps, 1 or more"),
    "delay": (int, "a whole number of steps, 1 or more"),
    "workers_per_host": (int, "a whole number of workers, 1 or more"),
    "comm_timeout": (float, "seconds, more than 0"),
    "slot": (int, "a whole number, 0 or more"),
    "slots": (int, "a whole number of hosts, 1 or more"),
    "join_timeout": (float, "seconds, more than 0"),
    "bucket_mb": (float, "megabytes, more than 0"),
}

_KNOWN: dict[str, Callable[[], list[str]]] = {
    "topology": lambda: [ALLREDUCE, AUTO, *topology.names()],
    "algorithm": algorithms.names,
    "order": lambda: [order.value for order in Order],
    "horizon": lambda: list(HORIZONS),
}


def _checked(name: str, value: Any) -> Any:
    """A value as its type, if a run can use it."""
    if value is None:
        return None
    if name == "hosts":
        return launch.parse_hosts(value)
    if name in ("cluster", "write_cluster", "lighthouse"):
        return str(value)
    if name in _NUMBERS:
        return _number(name, value, *_NUMBERS[name])
    text = str(value).strip().lower()
    if name == "averaging":
        return _averaging(str(value))
    if name == "topology" and "(" in text:
        first, begins = then_allreduce(text)
        known_as = topology.build(first, 1).name
        return known_as if begins is None else f"then({known_as}, {begins}, {ALLREDUCE})"
    known = _KNOWN[name]()
    if text not in known:
        raise unknown_name(name, value, known)
    return text


def _averaging(text: str) -> str:
    """A method, and rules with the names of parameters, whose capitals matter."""
    method, rules = split(text)
    if method in GRADIENT_ONLY and not rules:
        return method
    for name in (method, *(rule.averaging for rule in rules)):
        check_for_gossip(name, "with rules for some parameters")
        averaging.build(name)
    return "; ".join((method, *filter(None, map(str.strip, text.split(";")[1:]))))


def _number(name: str, value: Any, kind: type[int | float], expected: str) -> float:
    try:
        number = kind(value)
        above = -1 if name == "slot" else 0
        fits = above < number < float("inf") and number == float(value) and not isinstance(value, bool)
    except (TypeError, ValueError, OverflowError):
        fits = False
    if not fits:
        advice = "count the hosts" if "slot" in name else f"leave it out for {getattr(Settings, name)}"
        raise out_of_range(name, value, expected, advice)
    return number


# ---- what goes together: a weaker place may name something without need, one place may not ----


def _apply_algorithm(values: dict[str, Any], sources: dict[str, str], ranks: Mapping[str, int]) -> None:
    """Put what an algorithm says in the place of defaults, and of what a weaker place says.

    A launch file that names a topology is no reason to refuse an algorithm on the command line that has its
    own; two that were named in one place must fit.
    """
    name, own = values["algorithm"], ranks["algorithm"]
    if name is None:
        if values["period"] is not None:
            raise no_period(None, values["topology"], values["period"])
        return
    algorithm = algorithms.build(name)
    if algorithm.alone:
        raise SettingsError(
            f"algorithm={name!r} was given to a run of real processes",
            f"expected one with a step that all workers take: {algorithm.alone}",
            f"compare it with `hf-decentral simulate --algorithms {name}`, or write the loop of each "
            "process as scripts/ad_psgd.py does",
        )
    given = {setting: values[setting] for setting in ("order", "averaging") if ranks[setting] <= own}
    algorithm = algorithm.every(values["period"]).using(**given)
    base, asked = values["topology"], ranks["topology"] <= own
    if base == ALLREDUCE and asked:
        raise SettingsError(
            f"algorithm={name!r} was given with topology='allreduce'",
            "expected one of them: All-Reduce is the stock Trainer's, without neighbours",
            "leave the algorithm out for the baseline, or name a topology such as 'aer'",
        )
    rounds = algorithm.rounds(Settings.topology if base == ALLREDUCE else base)
    inner = rounds.removeprefix("every(").partition(", ")[2].removesuffix(")")  # of every(16, complete)
    if asked and not algorithm.chooses and base not in (rounds, inner):
        raise SettingsError(
            f"algorithm={name!r} was given with topology={base!r}",
            f"expected its own rounds, {rounds!r}",
            "leave the topology out, and set the period for a round in every so many steps"
            if "{period}" in algorithm.topology
            else "leave one of them out",
        )
    values["topology"] = rounds
    if not asked and (rounds != base or sources["topology"] == "default"):
        sources["topology"] = f"algorithm {name}"
    how = algorithm.how(base)
    values["averaging"] = how["averaging"]  # with diloco, int4 is short for diloco(int4)
    for setting in ("order", "averaging", "delay"):
        if ranks[setting] > own:
            values[setting], sources[setting] = how[setting], f"algorithm {name}"


def _combine(values: dict[str, Any], sources: dict[str, str], ranks: Mapping[str, int]) -> None:
    """Hosts and their size, a cluster and the choice that it serves, gradients and how they travel."""
    hosts, size = values["hosts"], values["workers_per_host"]
    if size is not None and isinstance(hosts, int):
        values["hosts"] = (size,) * hosts
    elif size is not None and ranks["workers_per_host"] <= ranks["hosts"]:
        raise SettingsError(
            f"workers_per_host={size} was given with hosts={hosts}",
            "it goes with a number of hosts",
            f"give hosts=2 for two hosts with {size} workers each, or leave both out to have the hosts found",
        )
    if values["write_cluster"] is not None:
        if not is_auto(values["topology"]):
            raise SettingsError(
                f"write_cluster={values['write_cluster']!r} was given with topology={values['topology']!r}",
                "a run measures its cluster in first steps without exchanges, which only 'auto' takes",
                "give topology='auto', or leave write_cluster out",
            )
        values["cluster"] = None  # it is measured anew
    if is_auto(values["topology"]) and split(values["averaging"])[1]:
        raise SettingsError(
            f"averaging={values['averaging']!r} was given with topology={values['topology']!r}",
            "what 'auto' predicts holds where all parameters are averaged in one way",
            "name a topology, such as 'aer', or leave the rules out",
        )
    if values["cluster"] is not None and not is_auto(values["topology"]):
        if ranks["cluster"] <= ranks["topology"]:
            raise SettingsError(
                f"cluster={values['cluster']!r} was given with topology={values['topology']!r}",
                "what is known of the cluster serves the choice of a topology",
                "give topology='auto', or leave the cluster out",
            )
        values["cluster"] = None
    if then_allreduce(values["topology"])[1] is not None:
        of_gradients(values["averaging"])
    if values["topology"] == ALLREDUCE:
        if ranks["averaging"] > ranks["topology"]:
            values["averaging"], sources["averaging"] = PLAIN, "default"
        of_gradients(values["averaging"])


def _require_allreduce(values: dict[str, Any], sources: dict[str, str]) -> None:
    """For int2 and int1, choose All-Reduce if the topology is open, and refuse gossip."""
    code, name = values["averaging"], values["topology"]
    if code not in GRADIENT_ONLY or name == ALLREDUCE or then_allreduce(name)[1] is not None:
        return
    for setting in ("algorithm", "write_cluster"):
        if values[setting] is not None:
            check_for_gossip(code, f"with {setting}={values[setting]!r}, which needs gossip")
    if name != AUTO and sources["topology"] != "default":
        check_for_gossip(code, f"with topology={name!r} ({sources['topology']})")
    values.update(topology=ALLREDUCE, cluster=None)
    sources["topology"] = f"averaging {code}"


def _combine_elastic(values: dict[str, Any], sources: dict[str, str]) -> None:
    """A lighthouse needs slot and slots, and shortens the deadline, which each silent host costs."""
    needed = ("lighthouse", "slot", "slots")
    if not (given := [name for name in (*needed, "join_timeout") if values[name] is not None]):
        return
    if missing := [name for name in needed if name not in given]:
        raise SettingsError(
            f"{given[0]}={values[given[0]]!r} was given without {' and '.join(missing)}",
            "fault-tolerant training needs lighthouse, slot and slots",
            "start each host with --lighthouse HOST:PORT --slot K --slots N",
        )
    split_address(values["lighthouse"])
    if values["slot"] >= values["slots"]:
        raise out_of_range("slot", values["slot"], f"0 to {values['slots'] - 1}", "slots count from 0")
    if sources["comm_timeout"] == "default":
        values["comm_timeout"] = COMM_TIMEOUT


def of_gradients(averaging: str) -> str:
    """What All-Reduce sends, if it is one of the things that it can send.

    Raises:
        SettingsError: it is a method for neighbours.
    """
    codes = (*HOOKS, *CODES)
    if averaging not in (PLAIN, *codes):
        raise SettingsError(
            f"averaging={averaging!r} was given with topology='allreduce'",
            f"All-Reduce sends gradients, and they travel as they are or as {', '.join(codes)}",
            "leave averaging out, or name a topology such as 'aer'",
        )
    return averaging


def then_allreduce(topology: str) -> tuple[str, int | None]:
    """The topology before an All-Reduce of gradients, and the step from which that takes over.

    ``"then(aer, 500, allreduce)"`` gives ``"aer"`` and 500; without such an end the step is None.
    """
    parts = re.fullmatch(rf"then\((.+),\s*(\d+),\s*{ALLREDUCE}\)", topology.strip())
    return (topology, None) if parts is None else (parts[1], int(parts[2]))


def is_auto(topology: str) -> bool:
    """Whether a topology is one that is yet to be chosen, as ``"auto"`` or ``"every(4, auto)"`` is."""
    return AUTO in re.findall(r"\w+", topology)


def chosen(topology: str, choice: str) -> str:
    """The topology with what was chosen in the place of ``auto``."""
    return re.sub(rf"\b{AUTO}\b", choice, topology)

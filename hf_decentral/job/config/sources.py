"""Take each setting from the first source that has it.

The order is: an argument, the environment (``DECENTRAL_TOPOLOGY=ring``), the file named by
``DECENTRAL_CONFIG``, the file of ``accelerate launch``, a named algorithm, the default.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from hf_decentral.errors import unknown_name_error
from hf_decentral.job.config.launch_file import OPTIM, PREFIX, read_settings_from_file
from hf_decentral.job.config.reconcile import drop_gossip_settings, resolve_interdependent_settings
from hf_decentral.job.config.settings import NAMES, Settings, parse_setting
from hf_decentral.job.config.strategy import ALLREDUCE, AUTO
from hf_decentral.startup import find_launcher_config, find_optim_flag, is_script_patched
from hf_decentral.sync.codecs.gradients.formats import check_all_reduce_averaging
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.log import warn_once

LAUNCHER = "hf-decentral launch"
"""The source of a topology that :func:`default_to_auto_topology` has set."""
# Set by `hf-decentral launch`: the averaging of a run that uses All-Reduce because nothing names a topology.
_DEFAULT_AVERAGING = "DECENTRAL_DEFAULT_AVERAGING"
_GOSSIP_CHOICES = ("topology", "averaging", "order", "delay", "algorithm", "lighthouse")
has_resolved_settings = False  # the start-up hook asks this of a script that it left as written


def resolve_settings(explicit: Mapping[str, Any], environment: Mapping[str, str] | None = None) -> Settings:
    """Merge arguments, environment variables and configuration files into a run's validated settings.

    Args:
        explicit: the settings passed as arguments; None means not given.
        environment: the environment variables; by default those of this process.

    Raises:
        SettingsError: an unknown name (the nearest is offered), a value out of range, an unusable file, or
            settings that conflict.
    """
    global has_resolved_settings
    has_resolved_settings = True
    _check_setting_names("setting", explicit)
    places = [
        ("argument", {name: value for name, value in explicit.items() if value is not None}),
        *_read_environment_and_files(os.environ if environment is None else environment),
        ("default", {name: getattr(Settings, name) for name in NAMES}),
    ]
    for source, place in places if environment is None else ():
        if OPTIM in place and not is_script_patched():
            warn_once(
                f"optim={place[OPTIM]} ({source}) has no effect, since the script runs as written. "
                "To apply it, put `-m hf_decentral.run` before the script's name."
            )
    ranks = {name: next(k for k, (_, place) in enumerate(places) if name in place) for name in NAMES}
    sources = {name: places[rank][0] for name, rank in ranks.items()}
    values = {name: parse_setting(name, places[rank][1][name]) for name, rank in ranks.items()}
    beside_averaging = str(places[ranks["averaging"]][1].get("topology", ALLREDUCE))
    resolve_interdependent_settings(values, sources, ranks, beside_averaging.strip().lower() != ALLREDUCE)
    return Settings(**values, sources=tuple(sources.items()))


def read_raw_settings_with_sources() -> dict[str, tuple[Any, str]]:
    """Return the unchecked value and the source of each setting that the environment or a file names."""
    places = reversed(_read_environment_and_files(os.environ))
    found = {name: (value, source) for source, place in places for name, value in place.items()}
    default = os.environ.get(_DEFAULT_AVERAGING)
    return {"averaging": (default, _DEFAULT_AVERAGING)} | found if default else found


def read_settings_as_variables() -> dict[str, str]:
    """Return the environment variables that would give another machine the settings of this one's files."""
    places = reversed(_read_environment_and_files(os.environ))
    return {
        f"{PREFIX}{name}".upper(): ",".join(map(str, value)) if isinstance(value, list) else str(value)
        for _, place in places
        for name, value in place.items()
    }


def read_optim_setting(script_args: Sequence[str]) -> dict[str, str]:
    """Return the ``optim`` of the environment or a file as a flag, unless the script's arguments have one."""
    named = read_raw_settings_with_sources().get(OPTIM)
    if named is None:
        return {}
    optim = str(named[0]).strip()
    given = find_optim_flag(script_args)
    warn_if_optim_overridden(optim, named[1], given)
    return {} if given else {OPTIM: optim}


def warn_if_optim_overridden(optim: str, source: str, given: str) -> None:
    """Warn if the ``--optim`` that a script is ``given`` differs from the setting ``optim``."""
    if given and given.lower() != optim.lower():
        warn_once(
            f"optim={optim} ({source}) is not used, because the script's --optim {given} overrides it. "
            f"To train with {optim}, remove that flag."
        )


def check_setting_values(values: Mapping[str, Any]) -> None:
    """Raise SettingsError for an unknown setting or invalid value; conflicts between them are not checked."""
    _check_setting_names("setting", values)
    for name, value in values.items():
        parse_setting(name, value)


def default_to_all_reduce(settings: Settings) -> Settings:
    """Return the settings with ``topology="allreduce"``, unless the user has named a topology."""
    if settings.is_explicitly_set("topology"):
        return settings
    if default := os.environ.get(_DEFAULT_AVERAGING):
        chosen = ["topology"] if settings.is_explicitly_set("averaging") else ["topology", "averaging"]
        sources = dict(settings.sources) | dict.fromkeys(chosen, _DEFAULT_AVERAGING)
        averaging = settings.averaging if settings.is_explicitly_set("averaging") else default
        settings = replace(settings, averaging=averaging, sources=tuple(sources.items()))
    check_all_reduce_averaging(settings.averaging)
    values = {name: getattr(settings, name) for name in NAMES}
    sources = dict(settings.sources)
    values["topology"] = ALLREDUCE
    drop_gossip_settings(values, sources)
    return Settings(**values, sources=tuple(sources.items()))


def default_to_auto_topology(settings: Settings) -> Settings:
    """Return the settings with ``topology="auto"``, if ``hf-decentral launch`` has started several machines
    and the user has said nothing of how they gossip.
    """
    if len(read_launch_info().workers) < 2 or any(map(settings.is_explicitly_set, _GOSSIP_CHOICES)):
        return settings
    sources = dict(settings.sources) | {"topology": LAUNCHER}
    return replace(settings, topology=AUTO, sources=tuple(sources.items()))


def list_gossip_choices(settings: Settings) -> list[str]:
    """Return the settings by which the user, and not the launcher, has said how the workers synchronize."""
    sources = dict(settings.sources)
    defaults = ("default", LAUNCHER, _DEFAULT_AVERAGING)
    return [name for name in _GOSSIP_CHOICES if sources.get(name, "default") not in defaults]


def _read_environment_and_files(environment: Mapping[str, str]) -> list[tuple[str, dict[str, Any]]]:
    """Return the settings of the environment and of the files, highest precedence first."""
    variables = {key.lower(): value for key, value in environment.items() if key.startswith(PREFIX.upper())}
    config = variables.pop(f"{PREFIX}config", "")
    variables.pop(_DEFAULT_AVERAGING.lower(), None)
    _check_setting_names("setting in the environment:", variables, PREFIX, ("config", OPTIM))
    places = [("environment", {key.removeprefix(PREFIX): value for key, value in variables.items() if value})]
    if config:
        places.append(
            (config, read_settings_from_file(Path(config), "DECENTRAL_CONFIG", NAMES, prefix_optional=True))
        )
    path = find_launcher_config()
    if path is not None:
        places.append(
            (
                str(path),
                read_settings_from_file(
                    path, "accelerate launch --config_file", NAMES, prefix_optional=False
                ),
            )
        )
    return places


def _check_setting_names(
    description: str, names: Iterable[str], prefix: str = "", extra_names: Sequence[str] = ()
) -> None:
    known = [prefix + name for name in (*NAMES, *extra_names)]
    for name in names:
        if name not in known:
            raise unknown_name_error(description, name, known)

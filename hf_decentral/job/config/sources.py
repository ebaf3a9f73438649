"""Take each setting from the first source that has it.

The order is: an argument, the environment (``DECENTRAL_TOPOLOGY=ring``), the file named by
``DECENTRAL_CONFIG``, the file of ``accelerate launch``, a named algorithm, the default. A ``method`` has the
precedence of the source that names it.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from hf_decentral.errors import unknown_name_error
from hf_decentral.hook.command import find_optim_flag
from hf_decentral.hook.launcher import find_launcher_config
from hf_decentral.hook.marker import is_script_patched
from hf_decentral.job.config.hosts import has_several_machines
from hf_decentral.job.config.launch_file import OPTIM, PREFIX, read_settings_from_file
from hf_decentral.job.config.methods import (
    METHOD_SETTINGS,
    Source,
    drop_overridden_settings,
    expand_method,
    label_method,
    merge_sources,
)
from hf_decentral.job.config.reconcile import drop_gossip_settings, resolve_interdependent_settings
from hf_decentral.job.config.settings import NAMES, Settings, parse_setting
from hf_decentral.job.config.strategy import ALLREDUCE, AUTO, GOSSIP
from hf_decentral.job.config.variables import get_setting_variable
from hf_decentral.sync.codecs.gradients.formats import PLAIN, check_all_reduce_averaging
from hf_decentral.utils.log import warn_once

SEVERAL_MACHINES = "default on several machines"
"""The source of a topology that :func:`default_to_auto_topology` has set."""
# `hf-decentral launch` sets this variable to the averaging for a run that falls back to All-Reduce, because
# nothing names a topology.
_DEFAULT_AVERAGING_VARIABLE = "DECENTRAL_DEFAULT_AVERAGING"
_GOSSIP_CHOICES = ("topology", "averaging", "order", "delay", "algorithm", "lighthouse")
# The startup hook reads this flag at the exit, to warn if an unpatched script has ignored its settings.
has_resolved_settings = False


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
    given = _read_sources(explicit, os.environ if environment is None else environment)
    if environment is None:
        _warn_if_optim_has_no_effect(drop_overridden_settings(given))
    candidates = expand_method(given)
    candidates.append(Source("default", {name: getattr(Settings, name) for name in NAMES}))

    precedence = {}
    sources = {}
    values = {}
    for name in NAMES:
        index = next(index for index, source in enumerate(candidates) if name in source.settings)
        precedence[name] = index
        sources[name] = candidates[index].label
        values[name] = parse_setting(name, candidates[index].settings[name])

    averaging_source = candidates[precedence["averaging"]]
    topology_beside_averaging = str(averaging_source.settings.get("topology", ALLREDUCE))
    is_gossip_averaging = topology_beside_averaging.strip().lower() != ALLREDUCE
    resolve_interdependent_settings(values, sources, precedence, is_gossip_averaging)
    return Settings(**values, sources=tuple(sources.items()))


def _warn_if_optim_has_no_effect(sources: Sequence[Source]) -> None:
    for label, settings in sources:
        if OPTIM in settings and not is_script_patched():
            warn_once(
                f"optim={settings[OPTIM]} ({label}) has no effect, since the script runs as written. "
                "To apply it, put `-m hf_decentral.run` before the script's name."
            )


def read_raw_settings_with_sources() -> dict[str, tuple[Any, str]]:
    """Return the unchecked value and the source of each setting that the environment or a file names."""
    found = {}
    default_averaging = os.environ.get(_DEFAULT_AVERAGING_VARIABLE)
    if default_averaging:
        found["averaging"] = (default_averaging, _DEFAULT_AVERAGING_VARIABLE)
    # The source of the highest precedence comes last, so that it overwrites the others.
    for label, settings in reversed(drop_overridden_settings(read_environment_and_files(os.environ))):
        for name, value in settings.items():
            found[name] = (value, label)
    return found


def read_settings_as_variables() -> dict[str, str]:
    """Return the environment variables that would give another machine the settings of this one's files."""
    given = merge_sources(read_environment_and_files(os.environ))
    variables = make_blank_method_variables()
    for name, value in given.items():
        text = ",".join(map(str, value)) if isinstance(value, list) else str(value)
        variables[get_setting_variable(name)] = text
    return variables


def make_blank_method_variables() -> dict[str, str]:
    """Return an empty value for each variable here that describes a method, to put merged settings over it.

    A process that inherited it would take it for part of the same source.
    """
    return {name: "" for name in map(get_setting_variable, METHOD_SETTINGS) if name in os.environ}


def export_flags(flags: Mapping[str, str]) -> None:
    """Put the settings of a command line into the environment, in place of those that they override."""
    environment = read_environment_and_files(os.environ)[0]
    merged = merge_sources([Source("flags", dict(flags)), environment])
    for name in environment.settings.keys() - merged.keys():
        os.environ.pop(get_setting_variable(name), None)
    for name, value in merged.items():
        os.environ[get_setting_variable(name)] = value


def read_optim_setting(script_args: Sequence[str], explicit: Mapping[str, Any]) -> str | None:
    """Return the optimizer that a variable, a file or ``method`` names, unless the script has ``--optim``.

    Args:
        explicit: the settings passed as arguments; None means not given.
    """
    for label, settings in expand_method(_read_sources(explicit, os.environ)):
        if OPTIM in settings:
            optim = str(settings[OPTIM]).strip()
            script_optim = find_optim_flag(script_args)
            warn_if_optim_overridden(optim, label, script_optim)
            return None if script_optim else optim
    return None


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
    values = {name: getattr(settings, name) for name in NAMES}
    values["topology"] = ALLREDUCE
    sources = dict(settings.sources)
    default = os.environ.get(_DEFAULT_AVERAGING_VARIABLE)
    if default:
        sources["topology"] = _DEFAULT_AVERAGING_VARIABLE
    if default and not settings.is_explicitly_set("averaging"):
        values["averaging"] = default
        sources["averaging"] = _DEFAULT_AVERAGING_VARIABLE
    check_all_reduce_averaging(values["averaging"])
    drop_gossip_settings(values, sources)
    return Settings(**values, sources=tuple(sources.items()))


def default_to_auto_topology(settings: Settings) -> Settings:
    """Return the settings of a run that is given AccumAdam, which asks for gossip.

    The run chooses its topology under ``method="auto"``, and on several machines if the user has said nothing
    of how they gossip.
    """
    sources = dict(settings.sources)
    if sources["topology"] == sources["averaging"] == label_method(AUTO):
        topology = Settings.topology if settings.lighthouse else AUTO
        settings = replace(settings, method=GOSSIP, topology=topology, averaging=PLAIN)
        sources.update(topology=label_method(GOSSIP), averaging="default")
    elif has_several_machines(settings.hosts) and not any(map(settings.is_explicitly_set, _GOSSIP_CHOICES)):
        settings = replace(settings, topology=AUTO)
        sources["topology"] = SEVERAL_MACHINES
    return replace(settings, sources=tuple(sources.items()))


def list_gossip_choices(settings: Settings) -> list[str]:
    """Return the settings by which the user, and not the launcher, has said how the workers synchronize."""
    sources = dict(settings.sources)
    defaults = ("default", SEVERAL_MACHINES, _DEFAULT_AVERAGING_VARIABLE)
    return [name for name in _GOSSIP_CHOICES if sources.get(name, "default") not in defaults]


def _read_sources(explicit: Mapping[str, Any], environment: Mapping[str, str]) -> list[Source]:
    arguments = {name: value for name, value in explicit.items() if value is not None}
    return [Source("argument", arguments), *read_environment_and_files(environment)]


def read_environment_and_files(environment: Mapping[str, str]) -> list[Source]:
    """Return the settings of the environment and of the files, highest precedence first."""
    variables = {key.lower(): value for key, value in environment.items() if key.startswith(PREFIX.upper())}
    config_path = variables.pop(f"{PREFIX}config", "")
    variables.pop(_DEFAULT_AVERAGING_VARIABLE.lower(), None)
    _check_setting_names("setting in the environment:", variables, PREFIX, ("config", OPTIM))
    settings = {key.removeprefix(PREFIX): value for key, value in variables.items() if value}
    sources = [Source("environment", settings)]

    if config_path:
        settings = read_settings_from_file(Path(config_path), "DECENTRAL_CONFIG", NAMES, prefix_optional=True)
        sources.append(Source(config_path, settings))

    launcher_config = find_launcher_config()
    if launcher_config is not None:
        origin = "accelerate launch --config_file"
        settings = read_settings_from_file(launcher_config, origin, NAMES, prefix_optional=False)
        sources.append(Source(str(launcher_config), settings))
    return sources


def _check_setting_names(
    description: str, names: Iterable[str], prefix: str = "", extra_names: Sequence[str] = ()
) -> None:
    known = [prefix + name for name in (*NAMES, *extra_names)]
    for name in names:
        if name not in known:
            raise unknown_name_error(description, name, known)

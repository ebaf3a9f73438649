"""Collect and validate the user's settings, and pass them to the workers as environment variables.

``hf_decentral.job.config`` is slow to import, so it is loaded only if a setting is given.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from hf_decentral.errors import SettingsError
from hf_decentral.hook.command import find_optim_flag
from hf_decentral.launch.messages import ScriptDescription

FILES = ("cluster", "write_cluster")
"""Settings that are paths. No machine takes these from another."""

_PREFIX = "DECENTRAL_"
_ELASTIC = ("lighthouse", "slot", "slots")
# Only a worker sees the settings in the script's arguments and code, so it applies this default itself.
_DEFAULT = {f"{_PREFIX}DEFAULT_AVERAGING": "auto"}
# The optimizer of a file or a variable has this key, since it replaces fewer optimizers than the flag does.
_OPTIM_SETTING = "decentral_optim"
_OPTIM_NAMES = ("optim", _OPTIM_SETTING)


def parse_name_value_settings(assignments: Sequence[str]) -> dict[str, str]:
    """Parse the ``NAME=VALUE`` arguments of ``--set`` into a dict."""
    settings = {}
    for assignment in assignments:
        name, _, value = assignment.partition("=")
        if not name or not value:
            raise SettingsError(
                f"--set {assignment!r} was given", "expected NAME=VALUE", "write --set accum=8"
            )
        settings[name.replace("-", "_")] = value
    return settings


def merge_settings_sources(
    flags: Mapping[str, str], config_file: str = "", command: Sequence[str] = ()
) -> dict[str, str]:
    """Return the checked settings of the flags, the environment, ``DECENTRAL_CONFIG`` and ``config_file``.

    The earlier of these wins. An ``--optim`` in the script's ``command`` overrides all but the flags.
    """
    found: dict[str, object] = dict(flags)
    if "method" in flags or config_file or any(name.startswith(_PREFIX) for name in os.environ):
        from hf_decentral.job.config.launch_file import read_settings_from_file
        from hf_decentral.job.config.methods import Source, merge_sources
        from hf_decentral.job.config.settings import NAMES
        from hf_decentral.job.config.sources import read_environment_and_files

        sources = [Source("the launcher's flags", dict(flags)), *read_environment_and_files(os.environ)]
        if config_file:
            in_file = read_settings_from_file(
                Path(config_file), "--config_file", NAMES, prefix_optional=False
            )
            sources.append(Source(config_file, in_file))
        found = merge_sources(sources)
    given = find_optim_flag(command)
    if given and "optim" in found and "optim" not in flags:
        from hf_decentral.job.config.sources import warn_if_optim_overridden

        warn_if_optim_overridden(_format_setting(found.pop("optim")), "the launch's settings", given)
    named = {name: _format_setting(value) for name, value in found.items()}
    optim_setting = named.pop("optim", "")
    if optim_setting and "optim" not in flags:
        named[_OPTIM_SETTING] = optim_setting
    named |= flags
    check_settings(named)
    for name in named.keys() & _OPTIM_NAMES:
        _check_optimizer_name(named[name])
    return named


def _format_setting(value: object) -> str:
    """Return a file's value as a flag would give it, since the machines compare their settings as text."""
    if isinstance(value, list):
        return ",".join(map(str, value))
    return str(value).lower() if isinstance(value, bool) else str(value).strip()


def _check_optimizer_name(name: str) -> None:
    from hf_decentral.optimizers import table

    if name.lower() not in table.names():  # the other names take seconds to import
        from hf_decentral.trainer.arguments import parse_optimizer_name

        parse_optimizer_name(name)


def combine_settings(announced: Mapping[str, str], own: Mapping[str, str]) -> dict[str, str]:
    """Return the first machine's settings, but with only the paths that were given on this machine."""
    shared = {name: value for name, value in announced.items() if name not in FILES}
    return shared | {name: own[name] for name in FILES if name in own}


def check_settings(settings: Mapping[str, str]) -> None:
    """Raise a SettingsError if a setting has an unknown name or an invalid value, or is one that the launcher
    sets itself.
    """
    if given := [name for name in _ELASTIC if name in settings]:
        raise SettingsError(
            f"{given[0]}={settings[given[0]]!r} was given to the launcher",
            "it starts the lighthouse and gives out the slots itself",
            "remove that setting, and give --elastic on the first machine",
        )
    if values := {name: value for name, value in settings.items() if name not in _OPTIM_NAMES}:
        from hf_decentral.job.config.sources import check_setting_values

        check_setting_values(values)


def stays_on_one_connection(settings: Mapping[str, str], program: ScriptDescription) -> bool:
    """Return whether the settings fix torch's All-Reduce, and the script's arguments cannot override them."""
    flags = {word[2:].partition("=")[0] for word in program.arguments if word.startswith("--")}
    if flags & {"method", "decentral_method", "topology", "averaging", "algorithm"} or program.files:
        return False
    if "method" in settings:
        from hf_decentral.job.config.methods import Source, expand_method

        given, implied = expand_method([Source("the launch", dict(settings))])
        settings = implied.settings | given.settings
    # Without a topology, an optimizer or an algorithm may bring gossip, and the default format is auto.
    if "topology" not in settings and (
        "averaging" not in settings or {*_OPTIM_NAMES, "algorithm"} & {*flags, *settings}
    ):
        return False
    from hf_decentral.job.config.strategy import ALLREDUCE, SyncStrategy

    strategy = SyncStrategy.parse(settings.get("topology", ALLREDUCE), settings.get("averaging", "plain"))
    return strategy.uses_one_connection


def _choose_script_seed(settings: Mapping[str, str], hash_seed: str = "") -> int | None:
    if "same_batch" not in settings:
        return None
    from hf_decentral.job.config.script_seed import choose_script_seed

    return choose_script_seed(settings, hash_seed)


def add_hash_seed(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the settings with the seed that this machine's PYTHONHASHSEED implies, which the others lack."""
    seed = _choose_script_seed(settings, os.environ.get("PYTHONHASHSEED", ""))
    return dict(settings) if seed == _choose_script_seed(settings) else {**settings, "script_seed": str(seed)}


def make_settings_environment(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the settings as ``DECENTRAL_*`` environment variables for the workers.

    The flag ``--optim`` is left out, because the training script receives it as a flag.
    """
    variables = {
        f"{_PREFIX}{name.upper()}": value for name, value in settings.items() if name not in _OPTIM_NAMES
    }
    if _OPTIM_SETTING in settings:
        variables[f"{_PREFIX}OPTIM"] = settings[_OPTIM_SETTING]
    variables = {f"{_PREFIX}BALANCE": "speed"} | variables
    if "method" in settings or f"{_PREFIX}METHOD" in os.environ:
        from hf_decentral.job.config.sources import make_blank_method_variables

        variables = make_blank_method_variables() | variables
    if (seed := _choose_script_seed(settings)) is not None:
        variables["PYTHONHASHSEED"] = str(seed)
    return variables if settings.keys() & {"method", "topology", "algorithm"} else _DEFAULT | variables

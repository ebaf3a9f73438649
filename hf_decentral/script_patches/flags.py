"""Apply flags such as ``--optim`` and ``--topology`` to a script that does not parse them itself."""

from __future__ import annotations

import argparse
import re
from collections.abc import Mapping, Sequence
from typing import Any

from hf_decentral.errors import DecentralizedError, unknown_name_error
from hf_decentral.job.config import settings
from hf_decentral.job.config.sources import (
    check_setting_values,
    export_flags,
    read_optim_setting,
    read_raw_settings_with_sources,
)
from hf_decentral.job.config.strategy import AUTO, METHODS, OFF
from hf_decentral.utils.log import logger, warn_once_per_terminal

NAMES = ("optim", *settings.NAMES)
GOSSIP_OPTIMIZERS = {"accumadam", "accumadamw", "dadam", "dadamw", "dsgd", "dmuon"}


class DecentralFlagExtractor:
    """Finds our flags, such as ``--topology``, on a script's command line and exports them as variables.

    Attributes:
        applied: the value of each flag that hf_decentral has taken so far, by the setting's name.
        is_optim_a_flag: False if the ``optim`` in ``applied`` comes from a file or the environment.

    Args:
        options: the flags before the script's name, which always apply.
        script_args: the script's arguments. Flags of ours among them apply unless the script declares them.
        parsers: the argparse parsers that the script has used so far; the caller appends new ones.
    """

    def __init__(
        self,
        options: Mapping[str, str],
        script_args: Sequence[str],
        parsers: Sequence[argparse.ArgumentParser] = (),
    ) -> None:
        self._parsers = parsers
        for name in options:
            if name not in NAMES:
                raise unknown_name_error("option", f"--{name}", [f"--{known}" for known in NAMES])
        self._script_args = script_args
        self._taken_flags = dict(options)
        self._unclaimed_flags = _find_decentral_flags(script_args)
        self._apply_taken_flags({})

    def ignore_flags_declared_by(self, parser: argparse.ArgumentParser) -> None:
        """Leave to the script each flag that its ``parser`` declares, or accepts as an abbreviation."""
        declared = [_to_setting_name(flag) for flag in parser._option_string_actions]
        for name in list(self._unclaimed_flags):
            is_abbreviation = parser.allow_abbrev and any(flag.startswith(name) for flag in declared)
            if name in declared or is_abbreviation:
                del self._unclaimed_flags[name]

    def _ignore_flags_of_known_parsers(self) -> None:
        for parser in self._parsers:
            self.ignore_flags_declared_by(parser)

    def export_flags_to_environment(self, explicit: Mapping[str, Any] | None = None) -> dict[str, str]:
        """Export hf_decentral's command-line flags as environment variables, and return those in effect.

        A flag that the script's own parser declares is left to the script. So is one whose value our
        setting does not take, since the script may read it by fire, click or ``sys.argv``.

        Args:
            explicit: the settings that the script passes as arguments. Their method decides the optimizer.
        """
        self._ignore_flags_of_known_parsers()
        flags = {
            name: value for name, value in self._unclaimed_flags.items() if _is_valid_flag_value(name, value)
        }
        # Many scripts have a --method. Only a parser shows that this one has not, as `auto` may be its value.
        if not self._parsers and flags.get("method") in (AUTO, OFF):
            del flags["method"]
        if _has_unambiguous_decentral_flag(flags):
            logger.debug("The script does not declare %s; hf_decentral takes it.", _format_flags(flags))
            self._taken_flags = flags | self._taken_flags
            self._unclaimed_flags = {
                name: value for name, value in self._unclaimed_flags.items() if name not in flags
            }
        self._apply_taken_flags(explicit or {})
        self.warn_of_unused_flags()
        return self.applied

    def warn_of_unused_flags(self) -> None:
        """Warn about command-line flags that neither the script's parsers nor hf_decentral have taken."""
        self._ignore_flags_of_known_parsers()
        invalid = {
            name: value
            for name, value in self._unclaimed_flags.items()
            if not _is_valid_flag_value(name, value)
        }
        if invalid:
            warn_once_per_terminal(
                f"{_format_flags(invalid)} is left to the script: hf_decentral has no such value."
            )
        unused = {name: value for name, value in self._unclaimed_flags.items() if name not in invalid}
        if unused:
            warn_once_per_terminal(
                f"{_format_flags(unused)} has no effect unless the script reads it. To pass it to "
                "hf_decentral, put `-m hf_decentral.run` and the flag before the script's name."
            )

    def _apply_taken_flags(self, explicit: Mapping[str, Any]) -> None:
        self.applied = dict(self._taken_flags)
        export_flags({name: value for name, value in self.applied.items() if name != "optim"})
        optim_setting = read_optim_setting(self._script_args, explicit)
        self.is_optim_a_flag = "optim" in self.applied or not optim_setting
        if optim_setting:
            self.applied.setdefault("optim", optim_setting)


def read_launch_settings(options: Mapping[str, str]) -> dict[str, object]:
    """Return the unchecked settings that are known before a script starts, given the flags before it."""
    return {name: value for name, (value, _) in read_raw_settings_with_sources().items()} | dict(options)


def _find_decentral_flags(argv: Sequence[str]) -> dict[str, str]:
    """Return the value of each flag that has the name of one of ours."""
    found = {}
    for word, following in zip(argv, [*argv[1:], ""], strict=False):
        flag, equals, value = word.partition("=")
        if flag.startswith("--") and _to_setting_name(flag) in NAMES:
            found[_to_setting_name(flag)] = value if equals else following
    return found


def check_flag_values(argv: Sequence[str]) -> None:
    """Raise a SettingsError if these command-line arguments give a setting an invalid value."""
    check_setting_values(
        {name: value for name, value in _find_decentral_flags(argv).items() if name != "optim"}
    )


def _is_valid_flag_value(name: str, value: str) -> bool:
    try:
        check_flag_values([f"--{name}={value}"])
    except DecentralizedError:
        return False
    return True


def has_only_decentral_flags(argv: Sequence[str]) -> bool:
    """Return whether these command-line arguments consist only of hf_decentral's flags and their values."""
    words = []
    for argument in argv:
        if argument.startswith("--"):
            words += argument.split("=", 1)
        else:
            words.append(argument)
    if len(words) % 2 != 0:
        return False

    flags = dict(zip(words[::2], words[1::2], strict=True))
    if not all(flag.startswith("--") and _to_setting_name(flag) in NAMES for flag in flags):
        return False
    return _has_unambiguous_decentral_flag({_to_setting_name(flag): value for flag, value in flags.items()})


def _has_unambiguous_decentral_flag(flags: Mapping[str, str]) -> bool:
    """Return whether any flag is unmistakably hf_decentral's, such as ``--topology``.

    A generic name such as ``--order`` does not count, because the script might read it from ``sys.argv``.
    """
    unambiguous = {"topology", "averaging", "lighthouse", "same_batch"}
    if "lighthouse" in read_raw_settings_with_sources():
        unambiguous.add("slot")
    if flags.get("method") in METHODS:
        unambiguous.add("method")
    if re.fullmatch(r"speed|equal|[\d.]+(,[\d.]+)+", flags.get("balance", "")):
        unambiguous.add("balance")
    return not unambiguous.isdisjoint(flags) or flags.get("optim", "").lower() in GOSSIP_OPTIMIZERS


def _format_flags(flags: Mapping[str, str]) -> str:
    return " ".join(f"--{name} {value}" for name, value in flags.items())


def _to_setting_name(flag: str) -> str:
    name = flag.lstrip("-").replace("-", "_")
    return "method" if name == settings.FLAG_FIELDS["method"] else name

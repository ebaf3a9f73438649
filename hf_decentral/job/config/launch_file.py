"""Extract this package's settings from a launch file, and reject keys that would be ignored by mistake."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from hf_decentral.errors import SettingsError, unknown_name_error
from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import OFF
from hf_decentral.utils.files import read_config_dict
from hf_decentral.utils.log import warn_once

PREFIX = "decentral_"
OPTIM = "optim"
"""The key for ``--optim`` in a file or variable. ``Settings`` lacks it, since scripts declare that flag."""
# Accelerate rejects unknown keys at the top level of its file, but accepts any key in this section.
_SETTINGS_SECTION = "mpirun_config"
_ACCELERATE_KEYS = {"compute_environment", "distributed_type", "num_processes", _SETTINGS_SECTION}


def read_launch_file(path: Path, path_origin: str) -> dict[str, Any]:
    """Return the mapping in a YAML or JSON file; ``path_origin`` tells errors where the path came from."""
    try:
        return read_config_dict(path)
    except ValueError as error:
        raise SettingsError(
            f"{path} (named by {path_origin}) cannot be used: {error}",
            "expected a YAML or JSON file that holds names and values",
            "fix the file or name another one",
        ) from error


def read_settings_from_file(
    path: Path, path_origin: str, known_settings: Sequence[str], *, prefix_optional: bool
) -> dict[str, Any]:
    """Return the ``decentral_*`` entries at the top level or under ``mpirun_config``, without the prefix.

    Args:
        path: a YAML or JSON file.
        path_origin: where the path came from, for error messages.
        known_settings: the settings that exist.
        prefix_optional: whether a file that holds nothing but settings may omit the prefix.

    Raises:
        SettingsError: an unreadable file, a misspelt or misplaced key, or a value of the wrong type.
    """
    content = read_launch_file(path, path_origin)
    section = content.get(_SETTINGS_SECTION) or {}
    if not isinstance(section, dict):
        raise SettingsError(
            f"{_SETTINGS_SECTION} in {path} is {section!r}",
            "expected indented `name: value` lines",
            "write for example `decentral_topology: aer`, with a space after the colon and no leading dash",
        )
    prefix = PREFIX
    entries = {key: value for key, value in (content | section).items() if str(key).startswith(PREFIX)}
    if prefix_optional and not entries and not _ACCELERATE_KEYS & content.keys():
        prefix = ""
        entries = content
    else:
        _check_for_misspelt_keys(path, content, known_settings)
    known = [prefix + name for name in (*known_settings, OPTIM)]
    for key in entries:
        if key not in known:
            raise unknown_name_error(f"setting in {path}:", key, known)
    if entries.get(f"{prefix}method") is False:  # YAML reads a bare `off` as a boolean.
        entries[f"{prefix}method"] = OFF
    return {
        key.removeprefix(prefix): value
        for key, value in entries.items()
        if _has_usable_value(path, key, value)
    }


def _has_usable_value(path: Path, key: str, value: Any) -> bool:
    name = key.removeprefix(PREFIX)
    if value is None or value == "":
        warn_once(f"{key} in {path} has no value and is ignored.")
        return False
    if isinstance(value, bool) and not isinstance(getattr(Settings, name, None), bool):
        if name == "balance":
            advice = "write `speed` to balance, or `equal` not to"
        elif name == "method":
            advice = "write auto, compression, gossip or off"
        else:
            advice = "remove the line to use the default; the topology `allreduce` turns gossip off"
        raise SettingsError(
            f"{key} in {path} is {value} (YAML reads yes, no, on and off as booleans)",
            "expected a name or a number",
            advice,
        )
    if isinstance(value, dict) or (isinstance(value, list) and name not in ("hosts", "balance")):
        raise SettingsError(
            f"{key} in {path} is {value!r}", "expected a single value", "check the indentation, or quote it"
        )
    return True


def _iter_section_key_pairs(content: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield ``(section, key)`` for each key of a launch file; the section is empty at the top level."""
    for key, value in content.items():
        yield "", str(key)
        if isinstance(value, dict):
            yield from ((str(key), str(inner)) for inner in value)


def _check_for_misspelt_keys(path: Path, content: dict[str, Any], known_settings: Sequence[str]) -> None:
    """Raise if a key of a launch file looks like a misspelt or misplaced setting of this package.

    Accelerate accepts any key inside a section, so such a setting would be silently ignored.
    """
    for section, key in _iter_section_key_pairs(content):
        may_hold_settings = section in ("", _SETTINGS_SECTION)
        if may_hold_settings and key.startswith(PREFIX):
            continue

        words = re.split(r"[\W_]+", key.strip().lower().removeprefix("hf").lstrip("_-"))
        has_similar_prefix = bool(difflib.get_close_matches(words[0], ["decentral"], cutoff=0.7))
        candidates = list(known_settings)
        if has_similar_prefix:
            words = words[1:]
            candidates.append(OPTIM)
        nearest = difflib.get_close_matches("_".join(words), candidates, n=1, cutoff=0.8)

        if has_similar_prefix or (nearest and (may_hold_settings or section.endswith("_config"))):
            location = f"under {section} in {path}" if section else f"in {path}"
            raise SettingsError(
                f"{key!r} {location} would be ignored",
                f"expected settings that begin with {PREFIX!r}, directly under {_SETTINGS_SECTION}",
                f"did you mean {PREFIX + nearest[0]!r}?" if nearest else "write `decentral_topology: aer`",
            )
        if section == _SETTINGS_SECTION and not _is_launcher_option(key):
            warn_once(f"{key!r} in {path} is not a setting of Accelerate or hf_decentral; ignored.")


def _is_launcher_option(key: str) -> bool:
    # This module is slow to import, and most files never need it.
    from accelerate.commands.launch import launch_command_parser

    return key.startswith("mpirun_") or key in vars(launch_command_parser().parse_args(["script"]))

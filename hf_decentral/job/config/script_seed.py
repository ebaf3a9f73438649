"""Choose the seed with which a script starts under ``same_batch``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hf_decentral.job.config.settings import Settings, parse_setting

HASH_SEED = "PYTHONHASHSEED"


def choose_script_seed(named: Mapping[str, Any], hash_seed: str = "") -> int | None:
    """Return the seed, given the named settings and the user's PYTHONHASHSEED; None without same_batch."""
    if not parse_setting("same_batch", named.get("same_batch")):
        return None
    default = hash_seed if hash_seed.isdecimal() else Settings.script_seed
    return int(parse_setting("script_seed", named.get("script_seed", default)))

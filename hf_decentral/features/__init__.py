"""The table of optional features. The core imports none of them, and loads each by name when it is needed."""

from __future__ import annotations

from typing import Any

from hf_decentral.utils.names import import_object

_FEATURES = {
    # With averaging=auto, or subbit without its argument.
    "format choice": ".features.auto.formats.FormatChooser",
    # With topology=auto.
    "topology choice": ".features.auto.topology.TopologyChooser",
    # With method=auto.
    "method choice": ".features.auto.methods.MethodSwitch",
}


def load_feature(name: str) -> Any:
    """Import a feature, and return the class through which it attaches to a run."""
    return import_object(_FEATURES[name])

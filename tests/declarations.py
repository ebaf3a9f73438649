"""All declared wrappers, also those of the modules that a run loads on demand."""

from importlib import import_module

from hf_decentral.utils.patching import DECLARATIONS
from tests.sources import INSIDE, ROOT, TEXTS


def load_declarations():
    """Return the layer and the method's name of every wrapper in the package."""
    for path in INSIDE:
        if "@wraps_method(" in TEXTS[path]:
            import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
    return [(declared.layer, name) for declared in DECLARATIONS.values() for name in declared.names]

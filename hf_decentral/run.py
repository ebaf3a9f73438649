"""The entry of ``python -m hf_decentral.run``. Its code is in ``script_patches/``."""

import sys

from hf_decentral import script_patches

if __name__ == "__main__":
    script_patches.main()
else:
    # Earlier releases had that package under this name, so importing this module returns it.
    sys.modules[__name__] = script_patches

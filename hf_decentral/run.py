"""The entry of ``python -m hf_decentral.run``. Its code is in ``script_patches/``."""

from hf_decentral.script_patches import main

if __name__ == "__main__":
    main()

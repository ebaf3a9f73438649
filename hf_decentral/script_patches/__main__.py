"""Run ``hf_decentral.run`` for ``runpy``, once an import has made that name an alias of this package."""

from hf_decentral.script_patches import main

if __name__ == "__main__":
    main()

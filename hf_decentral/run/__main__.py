"""Run ``python -m hf_decentral.run``."""

from hf_decentral.run import main

if __name__ == "__main__":
    main()

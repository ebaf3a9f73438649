"""Read, describe and plot topologies, for ``hf-decentral topology``."""

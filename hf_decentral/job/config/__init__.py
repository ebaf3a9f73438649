"""The settings of a run: their declaration, their sources, and the strategy that they describe."""

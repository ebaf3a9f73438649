"""Rank methods by their time to a loss, for ``plan``, ``auto`` and the report."""

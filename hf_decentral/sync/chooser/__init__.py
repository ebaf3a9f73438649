"""Rank methods by their time to a loss, for ``plan``, both ``auto`` settings and the report."""

"""Time steps, and rank methods by time to a loss, for ``plan``, both ``auto`` settings and the report."""

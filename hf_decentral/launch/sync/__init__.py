"""Move files between the machines: ``upload/`` before a run, and ``download/`` during and after it."""

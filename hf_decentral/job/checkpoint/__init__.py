"""Save and load the checkpoints of all workers atomically, with or without a shared disk."""

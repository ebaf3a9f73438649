"""Resume a Trainer from a checkpoint."""

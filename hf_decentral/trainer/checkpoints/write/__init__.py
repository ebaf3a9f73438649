"""Save a Trainer with all of its ranks: on schedule, after a signal, or at a script's call."""

"""Save and resume a Trainer: on schedule, after a signal, and after a machine failure."""

"""Save a Trainer's last complete step after a machine fails, without the other workers."""

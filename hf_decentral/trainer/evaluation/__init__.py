"""Evaluate a Trainer with few exchanges between machines."""

"""Adapt TRL's trainers to a slow link. Loaded only for one of them."""

"""Fault drills: a small real training whose hosts are killed, stopped, cut off and brought back."""

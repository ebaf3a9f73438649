"""Adapt TRL's trainers to a slow link: gather their metrics once for a log entry, and not in each pass.

A Trainer loads it if its class comes from TRL. ``patches.py`` wraps its methods, before and after its
constructor. ``table.py`` lists the trainers and versions that were compared with the stock job.
"""

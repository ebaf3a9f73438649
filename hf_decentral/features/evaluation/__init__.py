"""Evaluate a Trainer with few exchanges between machines.

The main modules::

    loop.py         the evaluation loop between machines
    plan.py         chooses who computes which batches (limits.py, stored_data.py)
    rounds.py       computes them, and gives every worker the results
    same_batch.py   evaluates as a single process does (unsharded.py, shared_passes.py)
"""

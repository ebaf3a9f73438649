"""Evaluate a Trainer with few exchanges between machines, and with the results of the stock loop.

A run on several processes loads it in its first evaluation, when ``trainer/evaluation.py`` hands it the
stock loop::

    loop.py    ``evaluate_in_rounds``, which replays the results to that loop; read it first
    limits.py  says when and where the script lets a batch be computed
    plan.py    chooses who computes which batches
    rounds.py  computes them, and gives every worker the results
"""

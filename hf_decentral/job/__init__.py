"""What a training job needs around its steps, whichever front end runs it.

Imports point down this list::

    elastic/      continues training when a machine fails
    balance/      decides which worker computes which samples
    checkpoint/   saves and loads checkpoints across machines
    planner/      predicts step times, and chooses a method
    config/       resolves the settings from their sources
"""

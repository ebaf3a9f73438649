"""What a training job needs around its steps, whichever front end runs it.

Imports point down this list::

    checkpoint/   saves and loads checkpoints across machines
    planner/      predicts step times, for ``hf-decentral plan``; no part of the core
    config/       resolves the settings from their sources
"""

"""``same_batch``: run a script that was written for one GPU on several, with the result of that one.

A run loads it for that setting, and ``launch`` asks it whether to offer the setting. It shares out each step
through ``balance``::

    trainer.py           gives a Trainer the loader of one worker, and shares its steps
    compared_workers.py  checks that the workers of a machine have the same data
    evaluation.py        evaluates as a single process does (unsharded.py, shared_passes.py)
    single_gpu/          patches what the script does before and after ``train()``
"""

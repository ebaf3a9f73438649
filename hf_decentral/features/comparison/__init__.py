"""Stop a run whose machines have other code, data or arguments, before that spoils its result.

A run loads it on several machines, and under ``same_batch``. ``RunLifecycle`` calls it when the run starts
and before a loop's backward passes; a Trainer calls it before its first step and before an evaluation::

    machines.py         ``MachineComparison``, which exchanges descriptions; read it first
    differences.py      judges a difference, and words it
    fingerprint.py      checksums of a data set and a tokenizer
    hyperparameters.py  describes models, optimizers and schedules
    trainer.py          describes a Trainer's data and arguments
    stored_data.py      compares the data of an evaluation outside ``train()``
"""

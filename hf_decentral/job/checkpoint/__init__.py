"""Save and load the checkpoints of all workers atomically, with or without a shared disk.

The main modules::

    commit.py       the commit protocol, which makes a checkpoint complete on every machine or on none
    folder.py       the names of the files, and reading the manifest
    workers.py      the workers' files and the manifest (snapshot.py, deduplication.py)
    state.py        an Accelerator's ``save_state`` and ``load_state``
    copies.py       chooses the checkpoint to resume, and sends it to the machines that lack it (transfer.py)
    skipped.py      protects the checkpoints that a resume cannot use
    request.py      stops a loop that ignores ``HF_DECENTRAL_RESUME``
    source.py       decides which of its files a resume loads (stock_files.py)
    switch.py       converts a checkpoint to another method or number of workers
    preemption.py   stops all workers at the same step after a signal (signals.py, fork_server.py)
"""

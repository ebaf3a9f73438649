"""``--elastic``: continue when hosts are lost, and take them back. See docs/rented/fault_tolerance.md.

A run loads it if its settings name a lighthouse. It replaces the plugin's handler and lifecycle
(``plugin.py``), and wraps a Trainer's data and steps (``trainer.py``).

Each host is a launch of its own. Its processes use DistributedDataParallel among themselves, and the first
of them exchanges with the other hosts. After a failure, All-Reduce repeats its exchange. Gossip drops its
unfinished round, which preserves the workers' mean unless only one of two neighbours had completed it::

    handler.py      joins a run, takes its steps, and leaves it
    all_reduce.py   its step for All-Reduce (gradient_mean.py)
    gossip.py       its step for gossip
    membership.py   keeps this host in a working group (quorum.py, group.py)
    lighthouse.py   torchft's lighthouse, which knows the live hosts (monitor.py)
    transfer.py     sends the training state to a joining host (state.py)
"""

"""Training that continues when hosts are lost, and takes them back. See docs/rented/fault_tolerance.md.

Each host is a launch of its own. Its processes use DistributedDataParallel among themselves, and the first
of them exchanges with the other hosts.

The main modules::

    handler.py      joins a run, takes its steps, and leaves it
    all_reduce.py   its step for All-Reduce (gradient_mean.py)
    gossip.py       its step for gossip
    membership.py   keeps this host in a working group (quorum.py, group.py)
    lighthouse.py   torchft's lighthouse, which knows the live hosts (monitor.py)
    transfer.py     sends the training state to a joining host (state.py)
"""

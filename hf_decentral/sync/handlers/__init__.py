"""Give gossip and All-Reduce one interface, and hold what a run knows about itself (read base.py first).

The main modules::

    base.py         ``SyncHandler``, the interface (config.py has its settings)
    parts/          the objects that do its side jobs, such as sending small messages
    all_reduce.py   its implementation for All-Reduce
    gossip.py       for gossip (gathered_loss.py)
    switch.py       for gossip first and All-Reduce afterwards
    state.py        ``RunState``, the facts on which training depends
    tally.py        the counts for the report
"""

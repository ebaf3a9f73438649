"""The objects to which a ``SyncHandler`` leaves its side jobs. A subclass may replace each of them.

Each is an attribute of the handler, and names in a protocol what it reads from the handler::

    traffic.py       ``traffic`` counts the bytes sent and the seconds waited
    messages.py      ``messages`` holds the transport for small collectives
    ddp_group.py     ``ddp`` stands for the processes among which DDP averages gradients
    checkpoints.py   ``checkpoints`` makes weights and optimizer state ready for a save
    look_ahead.py    ``look_ahead`` switches a model between extrapolated and real weights
"""

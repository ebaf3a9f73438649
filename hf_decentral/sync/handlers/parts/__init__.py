"""The objects to which a ``SyncHandler`` leaves its side jobs. A subclass may replace each of them.

Each is an attribute of the handler, and names in a protocol what it reads from the handler::

    messages.py      ``messages`` holds the transport for small collectives
    look_ahead.py    ``look_ahead`` switches a model between extrapolated and real weights

``ddp`` and ``checkpoints`` stand beside the handler in base.py, and ``traffic`` in tally.py.
"""

"""Streamed gossip, which sends a compressed fragment of the weights in each step.

The main modules::

    rule.py           the method and its formulas; read it first
    exchange.py       ``Stream``, which runs that rule in an optimizer's steps
    streams.py        ``Streams``, through which the rest of the package reaches it
    catch_up.py       brings a copy of the shared model close to the workers' mean, for a read
    shared_model.py   the model that all workers hold in common
    fragments.py      the fragments in flight
    fused.py          encodes and applies a fragment in the Triton kernels of ``kernels.py``
"""

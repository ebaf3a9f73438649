"""Average every gradient of a prepared model once, however the script has computed it.

Torch's DDP averages a gradient only if it comes through the wrapper's ``forward``, once, for a parameter that
was trainable at the start. This package keeps the wrapper and its communication hooks, and replaces its
reducer::

    wrapper.py        connects to the DDP wrapper, which gets the model's attributes
    owners.py         gives each parameter one synchronizer, however often its model is wrapped
    synchronizer.py   decides when gradients are averaged (roll_call.py)
    averager.py       averages, overlapped with the backward pass (arrivals.py, buckets.py, usage.py)
    guard.py          stops a model that has kept torch's reducer, if that would miss gradients
"""

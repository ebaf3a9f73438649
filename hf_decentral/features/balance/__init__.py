"""``balance``: give faster workers more of each step's samples, and keep the gradient of DDP's global batch.

A Trainer loads it for that setting or for ``same_batch``, and a loop through ``plugin.balance()``. It wraps
the Trainer's methods that read and compute a step's batches (``trainer.py``), or the loop's loader and
``accelerator.backward`` (``plugin.py``).

A step consists of the micro-batches that DDP's workers would read. All workers know their samples, compute
contiguous ranges of them, and weight each range's loss by its part of the micro-batch that it was cut from::

    DDP's micro-batches    | worker 0: 8 samples | worker 1: 8 samples |
    speeds 3 : 1           | worker 0            | worker 0 | worker 1 |
    weight of a mean loss            1               4/8        4/8

The main modules::

    balancer.py    runs this worker's passes of a step, with these weights
    reader.py      reads whole steps from the script's loader (order.py)
    agreement.py   has the workers agree on their shares (speed.py, policy.py, shares.py)
    losses.py      says how a loss may be split (heads.py, known_loss.py)
    lengths/       shares by tokens where samples differ in length (token_sharing.py, padding.py)
"""

"""Share each step's rows among workers by their speed, keeping the gradient of DDP's global batch.

A step consists of the micro-batches that DDP's workers would read. All workers know their rows, compute
contiguous ranges of them, and weight each range's loss by its part of the micro-batch that it was cut from::

    DDP's micro-batches    | worker 0: 8 rows    | worker 1: 8 rows    |
    speeds 3 : 1           | worker 0            | worker 0 | worker 1 |
    weight of a mean loss            1               4/8        4/8
"""

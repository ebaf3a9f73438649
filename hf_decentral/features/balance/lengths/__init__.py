"""Share a step by its tokens where samples differ in length, and regroup them to save padding.

Every worker collates the script's micro-batches, and derives the same passes from their lengths::

    the script's micro-batches   | 400  50 | 60  200 | 190  40 |     1,580 padded tokens
    worker 0                     | 60 | 400 |                          460
    worker 1                     | 50  40 | 200  190 |                 500

``inputs`` reads and rearranges tensors, ``plan`` chooses the passes, and ``costs`` learns what a pass takes.
``features/balance/token_sharing.py`` keeps the workers' plans equal.
"""

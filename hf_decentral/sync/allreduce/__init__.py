"""Average gradients between hosts, in a plain or quantized format (read mean.py first).

The main modules::

    reducer/        decides which gradients are averaged, and when
    hooks.py        the communication hooks of DDP and FSDP2
    mean.py         cuts the gradients into chunks, and submits each when it is complete
    reduction.py    the arithmetic of one chunk, and its collectives (hops.py)
    residuals.py    where the rounding errors wait for the next step
    residual_signs.py  sends those errors during the next step, for ``split``
    adapter_residuals.py  sends an adapter's as a step starts, for ``subbit-idle``
    look_ahead.py   offsets the lag of one-bit gradients
    low_bit_rule.py  says in which jobs ``auto`` may go below 4 bits
"""

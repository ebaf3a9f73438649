"""Connect gossip and All-Reduce to Accelerate (read plugin.py first).

The main modules::

    plugin.py          ``DecentralizedPlugin``, which chooses the ``SyncHandler`` and builds optimizers
    wrapping.py        makes an Accelerator's methods call the handler (gradient_sync.py)
    backend.py         the interface to DDP (ddp_backend.py), and to the sharding of ``features/sharded/``
    lifecycle.py       starts a run: finds its machines, and measures their link
    loop_mixin.py      the plugin's methods for a loop's data, steps and checkpoints
"""

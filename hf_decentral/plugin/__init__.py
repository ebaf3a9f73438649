"""Connect gossip and All-Reduce to Accelerate (read plugin.py first).

The main modules::

    plugin.py          ``DecentralizedPlugin``, which chooses the ``SyncHandler`` and builds optimizers
    wrapping.py        makes an Accelerator's methods call the handler (gradient_sync.py)
    backend.py         the interface to DDP (ddp_backend.py), FSDP (fsdp/) and ZeRO (deepspeed/)
    lifecycle.py       starts a run: finds its machines, measures their link, compares them (comparison.py)
    loop_mixin.py      the plugin's methods for a loop's data, steps and checkpoints

    balance.py         attaches ``features/balance/``
    elastic.py         attaches ``features/elastic/``
    report/            the startup message, and the report at the end
"""

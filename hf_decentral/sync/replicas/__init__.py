"""Give both engines access to a worker's replica of the model, and check that the workers agree.

The main modules::

    parameters.py        an optimizer's parameters and gradients, sharded or not
    listeners.py         code around a backward pass; steps.py and ddp.py do so for a step and for DDP
    presence.py          names the nodes that run without this package
    handshake.py         compares the workers' settings (configs.py)
    initial_weights.py   gives all workers the first one's weights
    replicas.py          detects replicas that have drifted (optimizer_repair.py)
"""

"""Give both engines access to a worker's replica of the model, and check that the workers agree.

The main modules::

    parameters.py        an optimizer's parameters and gradients, sharded or not
    listeners.py         code around a backward pass; steps.py and ddp.py do so for a step and for DDP
    presence.py          names the nodes that run without this package
    handshake.py         compares the workers' settings (configs.py)
    initial_weights.py   gives all workers the first one's weights
    replicas.py          detects replicas that have drifted (optimizer_repair.py)
"""

# Marks on a tensor. The settings' parser imports them, and must not load torch.
RULE_MARK = "_hf_decentral_rule"
"""The attribute with the number of a tensor's rule, which is negative if that rule never averages."""
IGNORED_MARK = "_hf_decentral_ignored"
"""The attribute that is True if the model tells DDP to ignore the tensor."""

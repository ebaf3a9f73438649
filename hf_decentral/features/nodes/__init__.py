"""Let the GPUs of a node gossip as one worker: they average their gradients as under DDP, and each sends a
part of the weights over the slow link.

A run loads it if it may gossip between nodes of several processes, or reads such a run's checkpoint. Its
handler takes the place of the plugin's ``GossipHandler``::

    handler.py       ``NodeGossipHandler``, which forms the nodes; read it first
    rows.py          which process sends which rows of the weights
    slices.py        the adapter that gives gossip those rows, and the model the result
    node_copy.py     keeps one backup of the weights for a node
    moments.py       an Adam that keeps its moments only for those rows
    synchronizer.py  averages the gradients inside a node
    checkpoints.py   stores one state for a node
"""

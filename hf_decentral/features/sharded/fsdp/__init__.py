"""Make each node of an FSDP job one worker, which FSDP2 shards over the node's GPUs.

``backend`` is the entry, ``files`` loads FSDP's checkpoints, and ``mesh`` takes the mesh from the hosts.
A job for FSDP1 gets FSDP2's settings from ``conversion``, and keeps its habits through ``preparation`` and
``whole_weights``.
"""

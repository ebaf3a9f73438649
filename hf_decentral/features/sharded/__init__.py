"""FSDP and DeepSpeed ZeRO: shard the model inside each node, and gossip or compress between the nodes.

A run loads it if its Accelerator uses one of these libraries. Each gives the plugin a ``NodeBackend``::

    backends.py        chooses the backend; read it first
    auto_choice.py     decides under ``method=auto`` whether to shard inside the nodes at all
    fsdp/, deepspeed/  the two backends
    start.py           gives all nodes the first one's weights
    node_memory.py     checks that a model fits one node
    stock_sharding.py  the checkpoints of a job that shards over all processes, as it would without us
"""

"""Keep the workers together: gossip, All-Reduce, and what both need.

Imports point down this list, and the two engines do not import each other::

    handlers/     one interface to both engines
    allreduce/    the engine that averages gradients
    gossip/       the engine that averages weights with neighbours
    replicas/     a worker's parameters, and checks that the workers agree
    transport/    moves tensors between workers
    codecs/       compresses tensors
"""

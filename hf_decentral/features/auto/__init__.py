"""``auto``: try a few methods on the job's own steps, keep the fastest, and choose again if the job changes.

A run loads it if its method, topology or gradient format is left to choose. It observes the two engines: the
plugin and ``HostMean`` each create one object of it, and tell that of each step. Read ``rule.py`` first::

    rule.py          the rule: what to try, and what to keep
    watch.py         when to choose again
    engine.py        what the rule knows of an engine
    lookout.py       lets the workers compare their steps and probe the link, in the background
    formats.py       applies the rule to a ``HostMean``, for ``averaging=auto``
    topology.py      applies it to gossiping optimizers, for ``topology=auto``
    methods.py       joins both, and moves a run between them, for ``method=auto``
    gossip.py        lists gossip's candidates
    first_steps.py   times the first steps of ``topology=auto``, in which the workers train alone
    cluster_file.py  asks the planner instead, if the settings name a cluster file
    checkpoints.py   decides whether a resumed run keeps its choice

A run under ``method=auto`` begins under All-Reduce. It turns to gossip at the end of a backward pass, when
all workers hold equal weights, moments and gradients; the formats' residuals go into gossip's first
gradients. The plugin then replaces its handler, so an object that keeps one declares it a ``CurrentHandler``.
It returns before a Trainer's step, once the workers have averaged their weights and moments.
"""

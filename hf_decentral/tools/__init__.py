"""The tools behind the commands and the training scripts. The core imports none of them.

Imports point down this list::

    experiments/   runs and compares training methods: ``demo``, ``reproduce`` and ``report``
    bench/         measures and tests machines: ``bench``, ``calibrate`` and ``doctor``
    simulator/     trains many workers in one process: ``simulate``
    text/          data, tokenizers, models and metrics for the two training scripts
"""

"""Read which samples a worker has been dealt."""

from __future__ import annotations


def get_indices(shards, worker):
    return shards.order[shards.starts[worker] : shards.starts[worker + 1]]

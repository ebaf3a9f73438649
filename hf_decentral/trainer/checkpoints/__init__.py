"""Save and resume a Trainer: on schedule, after a signal, and after a machine failure.

The main modules::

    stopping.py   decides when to save and to stop
    writer.py     writes a checkpoint (saving.py, training_state.py, disk_space.py)
    resuming.py   chooses the checkpoint to resume from (calls.py, earlier_runs.py)
    loading.py    loads it (resumed_step.py)
    rescue.py     saves after a machine failure (last_step.py, rescued_node.py, rescued_shards.py)
"""

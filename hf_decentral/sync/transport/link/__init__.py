"""The one way between machines, for all traffic that is not NCCL's or stock DDP's.

rings.py     large blocking collectives: weights, evaluation results
chunks.py    state of any size through small buffers
channel.py   Channel: the messages of one kind in order, with receives posted early
core.py      Link: sends and receives by peer and tag (stripes.py, compression.py, staging.py)
tags.py      the tags of each kind of message
"""

"""Gossip for a node whose processes each hold the whole model, and average their gradients as under DDP.

rows.py      which process sends which rows of the weights
slices.py    the adapter that gives gossip those rows, and the model the result
moments.py   an Adam that keeps its moments only for those rows
"""

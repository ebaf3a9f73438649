"""Make each node of a DeepSpeed job one worker: ZeRO shards inside it, and its slices cross the link.

config.py         what is refused or changed in DeepSpeed's config
nodes.py          the node as DeepSpeed's data-parallel group, from before the model loads
partition.py      where ZeRO keeps this process's weights and gradients
weights.py        those weights, for gossip and for checkpoints
optimizer.py      ZeRO's whole step as a torch optimizer, and its state by parameter
model_files.py    loads a Trainer's model files and optimizer.pt, or stock DeepSpeed's (stock_checkpoint.py)
engine_files.py   the engine's own save_checkpoint() and load_checkpoint()
backend.py        connects these to an Accelerator, checks a node's memory, and averages the nodes' gradients
trainer.py        saves and resumes a Trainer
script.py         serves an unmodified script, before its plugin is attached

DeepSpeed is optional, so only functions import it.
"""

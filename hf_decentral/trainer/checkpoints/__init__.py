"""Save and resume a Trainer. docs/architecture.md follows a save and a resume through these folders::

write/    triggers.py decides when to save, and writer.py writes, commits and rotates
read/     choice.py chooses the checkpoint, loader.py loads it, and resumed_step.py finishes its step
"""

"""``make gpu``: the package on a real GPU with real NCCL. ``__main__.py`` has the command and its parts."""

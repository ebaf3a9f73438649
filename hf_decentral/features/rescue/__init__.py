"""Save a Trainer's last complete step after a machine fails, without the other workers.

A Trainer loads it under ``hf-decentral launch``, and to resume from such a checkpoint. ``SaveTriggers`` marks
each complete step in a ``LastStepRescuer`` (``rescuer.py``), whose thread waits for the launcher's request.
"""

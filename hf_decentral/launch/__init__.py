"""``hf-decentral launch``: machines find each other, are checked, and start workers. See docs/launch.md.

Each machine runs a launcher. The first one hosts a TCPStore, in which all of them append JSON messages to one
log, so all see the same events in the same order:

    first machine    Offer          Check   Links                Done   Left
    other machines          Join            Links   (training)   Done   Left

During training, Stop, Failure and Lost make every launcher end its workers.
"""

SSH_TASK_FLAG = "--ssh-task"  # of `hf-decentral`; see ssh_tasks.py

"""``launch --setup --processes 0``: this machine sets the others up, and does not train.

The first machine of ``--ssh`` runs the usual launcher, detached from its ssh connection. This one reads its
output from a file, and fetches its checkpoints and results. So it can leave and return at any time.

    run.py        the connections, and the run's state there (see setup/remote/runs.py)
    start.py      the set-up, and the other launcher's command
    peers.py      the key with which that launcher logs in to the other machines
    follow.py     output, Ctrl-C, reconnection and results
    launcher.py   starts a run, or attaches to the one that exists
"""

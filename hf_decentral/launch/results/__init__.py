"""Bring a run's files from the ``--ssh`` machines to this one.

there    setup/remote/results.py    lists what the run has written
here     listing.py                 asks for that list
here     outputs.py                 decides which folders may be written
here     placement.py               decides which files are needed, and where each goes
here     fetching.py                transfers and verifies them
here     installing.py              moves them to their places
here     ending.py                  does that for all machines, and says whether they can be stopped
here     on_finish.py               then runs the user's command
"""

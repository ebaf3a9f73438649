"""Bring a run's files from the ``--ssh`` machines to this one.

there    setup/remote/results.py    lists what the run has written
here     placement.py               decides which of it is needed, and where it may go
here     fetching.py                transfers and verifies it, and moves it there
here     ending.py                  does that for all machines, and says whether they can be stopped
"""

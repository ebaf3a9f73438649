"""Bring a run's files from the remote machines, which list them in ``remote/agent/results.py``.

outputs.py      decides which local paths a remote machine may write
placement.py    decides which files are needed, and where each goes
duplicates.py   recognizes the files that are here already
fetching.py     transfers and verifies the others
installing.py   moves them to their places, and deletes the checkpoints beyond the script's limit
"""

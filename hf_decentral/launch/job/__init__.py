"""The life of a run, which is the same whether or not the local machine trains.

launcher.py    checks the command of ``launch``, and opens its log
phases.py      connect, plan, upload, start, follow, collect, release
local.py       starts and follows a run in which this machine trains (first.py, joining.py)
detached.py    starts one that only remote machines train (peers.py); follow.py follows it
collect.py     downloads a run's results, and closes its records
release.py     decides whether machines may be stopped; on_finish.py and on_idle.py stop them
status.py, control.py, cleaning.py    the commands for runs that exist
"""

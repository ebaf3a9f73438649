"""The code that runs on a remote machine, which receives these modules through ssh.

Nothing is installed there yet, so they import only each other and the standard library of Python 3.8.
"""

"""Training that continues when hosts are lost, and takes them back. See docs/fault_tolerance.md.

Each host is a launch of its own. Its processes use DistributedDataParallel among themselves, and the first
of them exchanges with the other hosts.
"""

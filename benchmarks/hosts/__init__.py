"""Bytes and time between three hosts, with and without compression. Read `__main__.py` first.

`network.py` makes the hosts, `nodes.py` runs a cluster on them, and `run.py` has the workloads.
"""

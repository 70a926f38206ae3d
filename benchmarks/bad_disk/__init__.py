"""Rate and latency of calls before, during and after a fault of one node, beside etcd with one slowed member.

`faults.py` has the faults, `relay.py` the link that can be made slow, and `run.py` the data, the calls and the report.
"""

"""TimeTier, MongoDB, Redis, etcd and PostgreSQL, as `benchmarks.compare` and `benchmarks.pressure` run them.

`servers.py` starts a system. Its client runs in a process of its own (`worker.py`, with a `*_client.py` for each other
system), which the benchmark controls through `running.py`.
"""

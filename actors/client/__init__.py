"""The part of the client that needs Ray: finding the cluster, connecting, and sending tables to other processes.

Read `connection.py` first. The calls of tables are in `cluster/api/client/`. `application.py` is what
`timetier.connect()` calls; under pytest it returns the stores of `redirected_stores.py`.
"""

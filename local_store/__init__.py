"""A whole store on one machine, without Ray: `timetier.local()` and `timetier dev`.

It runs the services of a cluster, one node of each tier, and its clients are those of a cluster. Read `store.py` first,
which has what users call. `sharing.py` decides which process runs the store. There, or in its helper
(`server_client.py`), `server.py` starts and stops the parts: `nodes.py`, `router.py` and `gateway.py`.
`sink_schedule.py` says when the sink runs.
"""

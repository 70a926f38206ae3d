"""The Router: it holds the topology, and schedules the sink and backups. No read or write passes through it.

Read `actor.py` first, which has the remote methods. Nodes and clients call them through `stub.py`.

- Serving: `startup.py` opens the state, `service.py` commits changes, and `long_polls.py` publishes them.
- The durable state: `state/`. Its copies on other machines: `copies.py`, with the protocol in `register.py`.
- Jobs: `scheduler.py`, with the rules in `sink_runs.py` and `backup_runs.py`. `sink_jobs.py` submits both kinds to Ray.
- The Router's own calls to nodes: `storage_access.py`.
"""

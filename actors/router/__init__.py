"""The Router: it holds the topology, and schedules the sink and backups. No read or write passes through it.

Read `actor.py` first, which has the remote methods. Nodes and clients call them through `stub.py`.

- Serving: `startup.py` opens the state, and `service.py` commits changes. State and rules are in
  `cluster/operations/router/`.
- The state's copies on other machines: `copies.py`, with the protocol in `register.py`.
- Jobs: `backup_runs.py` has the rules for backups. `sink_jobs.py` submits them, and runs of the sink, to Ray.
- The Router's own calls to nodes: `storage_access.py`.
"""

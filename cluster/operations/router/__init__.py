"""The Router's state and rules, which the actor (`actors/router/`) and a local store (`local_store/router.py`) share.

Read `state/` first. `base.py` has the methods that both offer, and `long_polls.py` publishes each new topology.
`scheduler.py` starts and follows jobs; `sink_runs.py` has its rules for the sink.
`expiry_guard.py` stands between a new configuration and the data that it would delete.
"""

"""Consensus: one Paxos log per timeline, without a leader or leases (*pure*).

Read `acceptor.py` and `proposer.py` first. A write passes `intake.py`, `entry_values.py`, `proposer.py`,
`accept_batches.py`, the peers' `acceptor.py`, and `../writes/answers.py`. A replica that lags uses `catch_up.py`; one
that has lost its data, `learning.py`; one that has lost some timelines, `relearning.py`, and with too few good copies
`rebuilding.py`. Before you change a rule, find its callers in docs/internals/safety-rules.md.
"""

"""What writes mean, apart from how replicas agree on them (*pure*). `paxos/` asks these files what an entry contains.

`appends.py` chooses the keys of appended items. `shortening.py` keeps the newest items, with `item_counts.py`.
`items_ahead.py` finds the items that both pass over. `time_bounds.py` and `expired_writes.py` refuse times,
`late_retries.py` checks retries that are older than the log, and `answers.py` responds to the requests that wait.
"""

"""The storage node: the asyncio service that runs a replica (`replica/`) on an engine (`rocksdb/`).

Read `service.py` first, which dispatches the messages to `handlers/`, then `steps.py` (one batch and one fsync for many
messages) and `life_cycle.py` with `life_states.py` (start, failure, loss of data). A new query needs no change here:
see `replica/query_dispatch.py`.

- When a flush begins, and in which thread: `shared_flush.py`, `flusher.py`.
- Reads of a slow disk, in threads: `prefetch/`.
- Background work: `maintenance_task.py`, `anti_entropy.py` with `catch_up.py`, `bucket_placement.py` with
  `bucket_copies.py`, `file_purger.py` with `compactions.py`, `peer_horizons.py`, `consumed_tables.py`.
- The return of a replica that has lost its data: `rejoin/`. What a peer does for it: `file_donor.py`. Once it votes:
  `copy_check.py`. What all copying shares: `copying.py`.
- Finding, cutting out and healing damage: `damage/`. The files that were cut out: `set_aside.py`.
- The rows that it keeps for a backup: `cut_keeper.py`.
- Its status: `status_report.py`. Whether its settings still fit its data: `capacity.py`.
- Reasons to reject a request: `pending_requests.py`, `disk_monitor.py` with `disk_space.py` and `stall_detector.py`,
  `restore_gate.py`, `paused_tables.py`.
"""

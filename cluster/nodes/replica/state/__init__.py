"""What all parts of a replica share: rows on disk, timelines in memory, and records derived from them (*pure*).

Read `row_kinds.py` and `rows.py` (the layout on disk), then `timeline.py` and `replica_state.py`. `core.py` adds the
parts to that state: `timeline_cache.py`, `meta_rows.py`, `timers.py`, `outbox.py`, `isolation.py`, and derived records
such as the journal. The files `.pxd` give types to Cython. Nothing here decides what is chosen.
"""

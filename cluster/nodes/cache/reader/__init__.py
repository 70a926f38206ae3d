"""Strong reads: find a timeline's current version by a majority, then its data in the storage and cold tiers.

Everything here is free of I/O: scripts yield calls (`scripting/effects.py`). Start with `strong_reader.py`, and keep
`requests.py` (the state of a read) beside it.

- The version: `round_planner.py` picks the replicas, `page_revalidation.py` is the shortcut for cached pages, and
  `standby_replicas.py` keeps the third replica ready for it.
- The data: `answer_builder.py`, `merged_range.py` (hot rows with cold blocks), `block_reader.py`, `block_prefetch.py`;
  `newest_rows.py` is the shortcut for first reads and look-ups, and `excerpts.py` the one for feeds.
- Limits: `settings.py`, `read_timeouts.py`.
"""

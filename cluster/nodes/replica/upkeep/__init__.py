"""Work on a replica's rows that no read or write waits for (*pure*).

Read `maintenance.py` first: it trims logs and deletes the rows that have sunk or were deleted. `old_entries.py` does so
by age, with `read_ahead.py`, and `row_purger.py` on demand. `handover.py` moves buckets between groups; `restores.py`
installs a backup, with `bulk_install.py`.
"""

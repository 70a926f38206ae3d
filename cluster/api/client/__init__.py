"""The client, without Ray: what applications call.

Read `table.py` first: it has every call. A call checks its arguments (`arguments.py`, `bounds.py`) and hands its
requests to the store (`store.py`), which sends them through `access/requests/`. `sync_store.py` runs the same code on a
thread of its own, or in its caller's (`lone_calls.py`). `../http/client/` has a second store for the same tables;
`store_interface.py` says what both do.

Calls that need more than one request have a file each: `feeds.py`, `item_conditions.py`, `owner_erasure.py`,
`whole_values.py` (values over 1 MiB), `bulk_writes.py` (with `row_sources.py`, `frames.py`, `rounded_times.py`,
`repeated_rows.py`, `held_rows.py` and `owner_sort.py`). `idempotency/` lets a call's attempts send the same requests,
`typed/` encodes values, `watches/` follows changes, and `consumers/` runs workers.

What the sink or backups need too belongs below, in `access/requests/`, `access/catalog/`, `access/consumers/` or
`access/large/`.
"""

"""The client, without Ray: what applications call, down to the messages that it sends.

Read `table.py` first: it has every call. A call checks its arguments (`arguments.py`, `bounds.py`, `times.py`) and
hands its requests to the store (`store.py`), which sends them through `transport/`. `sync_store.py`
runs the same code on a thread of its own. Calls that need more than one request have a file each: `feeds.py`,
`spans.py`, `item_conditions.py`, `bulk_writes.py` (with `row_sources.py`, `frames.py`, `rounded_times.py` and
`owner_sort.py`).
Idempotency keys: `keyed_writes.py`, `idempotency/`. `catalog/` lists owners and tables, and drops tables. `typed/`
encodes values, `large/` stores those over 1 MiB, `watches/` follows changes, and `consumers/` has the groups of
workers. `http/client/` has a second store for the same tables, over HTTP; `store_interface.py` and `group_calls.py` say
what both do.
`owner_erasure.py` erases an owner, and `erasure_records.py` remembers that.
`chunk_*.py` migrate the large values of earlier releases.
"""

from . import changes, former_paths, types  # noqa: F401  (see `former_paths.py`)

"""How requests reach the nodes: merging, flow control, routing, time-outs and retries.

`batchers.py` merges concurrent calls into batches. `batch.py` sends a batch until every request has a result; read
`reads_and_writes.py` first, for the table of what each response leads to. Most reads end in `first_round.py`.
`probes.py` and `topology_poller.py` keep the client's view of the cluster current in the background.

On top of that, `single_calls.py`, `spans.py` and `current_versions.py` are the reads and writes that scripts make, and
`records.py` has their loops: compare-and-swap, and paging. `keyed_writes.py` adds idempotency keys, made from
`request_contents.py`. `further_items.py` and `work_attempts.py` have the rules of a `work.key`. `table_unit.py` checks
the times in requests. `pages.py` and `changes.py` have the results.
"""

"""Handlers of queries to a storage node: from readers, watchers, the sink, backups and inspection (*pure*).

`../query_dispatch.py` maps each message to its handler, and says how to add a query. Read `reads.py` for the answers to
readers, `slices.py` for how a long answer shares the replica with other work, and `bulk_reads.py` for reading many
timelines at once.
"""

"""A folder of backups: its formats, and how it is read and written. Read `format.py` first.

| file | subject |
|---|---|
| `target.py`, `listing.py`, `redacted_uri.py` | whole files by name, on any file system; its URI without credentials |
| `format.py`, `columns.py`, `part_index.py` | manifest and parts; a replica's rows as columns; the parts of a bucket |
| `dump.py`, `open_jumps.py` | timelines in pages; the version that an open entry jumps to |
| `cold_files.py`, `current_blocks.py` | copies cold files out of a cluster and into one; which rows are replaced |
| `reader.py`, `table_items.py` | reads and checks a backup; the items that were visible at it |
| `choice.py`, `lineage.py` | which backup is meant in a folder of several clusters |
| `leases.py` | keeps pruning apart from backups and restores |
| `families.py`, `writer.py` | which cluster has replaced which; keeps all others from writing backups there |
| `destinations.py` | the folders that a cluster knows; notices one that has lost its backups |
| `erasure_files.py`, `erasure_folders.py` | the records of erased owners in a folder, and how they get there |
"""

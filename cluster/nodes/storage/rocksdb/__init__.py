"""The engine on RocksDB: everything that depends on its API or on its files.

Read `engine.py` first. `wal_recovery.py`, with `wal_reader.py` and `flush_watermark.py`, distinguishes a torn end of
the write-ahead log from damage. `engine_space.py` and `garbage.py` account for the space of deleted rows.
`file_checks.py`, with `table_reader.py`, finds damage on the disk, and `excision.py` cuts it out.
"""

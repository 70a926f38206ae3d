"""The job that finds all values in chunks (`search.py`), and has `access/chunks/` convert them (`migration.py`).

The sink and restores run it, and so does the start of a cluster (`startup.py`). Replicas search their own rows
(`replica/queries/chunk_search.py`).
"""

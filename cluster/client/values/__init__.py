"""Values other than small bytes. Both parts lie above a plain table, and work however that reaches its cluster.

`encodings.py` (with `pydantic_models.py`) turns text, JSON and typed objects into bytes and back, and `typed_table.py`
does so for every call of a table. `large.py` with `chunk_reads.py` is the view that reads the large values of
earlier releases.
"""

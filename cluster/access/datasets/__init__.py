"""A table, or its cold data, as Arrow datasets, for pyarrow, DuckDB, Polars and Ray.

A whole table: `whole_table.py` reads it, with `merged_items.py`, and `table_dataset.py` presents it to Arrow.
`repeatable_reads.py` gives a task that Ray repeats the same rows again.

Cold data: start with `table_data.py`. `overlays.py` asks the storage tier for the links and for what hides
rows of their blocks, `live_blocks.py` turns that into a list of fragments, `block_source.py` reads their blocks (from
object stores with `direct_reads.py`), and `dataset.py` presents them to Arrow. `listing.py` tells other programs where
the blocks are.

Large values: `large_values.py` joins them for both kinds, and `cold_scan.py` reads cold data that may have some.
"""

"""Cold data of a table as Arrow datasets, for pyarrow, DuckDB, Polars and Ray.

Start with `table_data.py`, which the client calls. `overlays.py` asks the storage tier for the links and for what hides
rows of their blocks, `live_blocks.py` turns that into a list of fragments, `block_source.py` reads their blocks (from
object stores with `direct_reads.py`), and `dataset.py` presents them to Arrow. `listing.py` tells other programs where
the blocks are.
"""

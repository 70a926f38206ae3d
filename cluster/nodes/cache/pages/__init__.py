"""Pages in memory, and the innermost loops over them.

Start with `page.py` (an immutable piece of a timeline at one version), then `page_cache.py` (eviction).
`heads.py` makes the pages without items that feeds leave.
`page_columns.py` and `labels.py` have the loops over many pages. The files `.pxd` give their types to Cython.
"""

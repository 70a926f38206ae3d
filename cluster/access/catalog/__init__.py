"""Scripts about whole tables: listing their owners and changes, listing and sizing tables, dropping one.

There is no stored catalog: all of it is found by scanning buckets. Read `timeline_listing.py` first; the others build
on it. Only `erasure_records.py` keeps a list: of the owners that were erased.
"""

"""Compatibility code for the values of earlier releases; `docs/reference/releases.md` says how long it stays.

`large.py` with `chunk_reads.py` is the view that reads values in chunks. Pickles name the files' paths.
"""

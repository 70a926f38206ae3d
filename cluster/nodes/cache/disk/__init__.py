"""The disk cache: newest pages that don't fit a cache node's memory, in disposable files on its SSD.

Start with `disk_cache.py`. `records.py` has the form of a page and the index, and `segment_files.py` all I/O.
"""

"""Reads of a slow disk, in threads.

Read `prefetcher.py` first. `slow_reads.py` says when to prefetch, `message_needs.py` and `needed_rows.py` what.
"""

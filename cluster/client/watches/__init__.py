"""Watches of a store that talks to the nodes.

Read `watch.py` first. `subscriptions.py` fetches the log entries of all watches, and `restore_record.py` says whether a
plain version can be trusted. `Change` and marks are in `../changes.py` and `../watch_marks.py`: pickles name those.
"""

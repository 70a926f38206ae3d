"""Watches of a store that talks to the nodes.

Read `watch.py` first. `subscriptions.py` fetches the log entries of all watches.
`Change` and marks are in `../changes.py` and `../watch_marks.py`: pickles name those.
"""

"""Watches of a store that talks to the nodes.

Read `watch.py` first. `subscriptions.py` fetches the log entries of all watches.
What they share with watches through a gateway is in `../changes.py` and `../watch_marks.py`.
"""

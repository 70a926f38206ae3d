"""Watches of a store that talks to the nodes.

Read `watch.py` first. `subscriptions.py` fetches the log entries of all watches, and `newer_items.py` makes
those that have left the log.
What they share with watches through a gateway is in `../changes.py` and `../watch_marks.py`.
"""

"""The failure detector of clients and cache nodes.

Read `suspicion.py` first, which judges each node. `speed_watch.py` measures the nodes of a group, and `slow_nodes.py`
compares them with each other. `outages.py` judges whole groups.
"""

"""Which nodes there are, and which of them hold a timeline or a cold block.

Read `topology.py` first, then `routing.py`. `static_map/` assigns buckets to groups. While the number of groups
changes, `rebalancing.py` says where each bucket is, and `cold_rebalancing.py` where each block is.
"""

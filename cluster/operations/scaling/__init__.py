"""Changing the number of storage groups and of cache nodes while the cluster serves.

Read `mover.py` first, which moves buckets in the steps that `placement_log.py` decides; the state of such a change is
in `cluster/model/placement/rebalancing.py`. `cache_load.py` decides how many cache nodes the load needs.
"""

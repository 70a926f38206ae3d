"""Scripts: logic that calls several nodes, written as generators without I/O, and what all scripts share.

Read `effects.py` first, then `drive.py`, which runs a script over a carrier. `view.py` is what a script knows of the
cluster, with `health/` as its failure detector. `rate_limits.py` slows a script down, and `bucket_ownership.py`
finds out which replicas serve a bucket during a rebalancing. `votes.py` is the quorum rule of a strong read.
The scripts themselves are in the folders that use them.
"""

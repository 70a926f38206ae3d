"""Scripts: logic that calls several nodes, written as generators without I/O, and what all scripts share.

Read `effects.py` first, then `drive.py`, which runs a script over a transport. `view.py` is what a script knows of the
cluster, with `health/` as its failure detector. `replicas.py` is the way to ask any replica or a majority, and
`bucket_ownership.py` to follow buckets that move between groups. `votes.py` is the quorum rule of a strong read.
`rate_limits.py` slows a script down. The scripts themselves are in the folders that use them.
"""

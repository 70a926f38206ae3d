"""The actors that resize a cluster in the background, so that the work goes on after the command has ended.

`autoscaler.py` adds and removes cache nodes. `bucket_mover.py` moves buckets between storage groups, and
`block_mover.py` blocks between cold groups.
"""

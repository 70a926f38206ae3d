"""The three tiers: `cache/` in memory, `storage/` on SSDs, and `cold/` on cheap disks or in an object store.

`replica/` is the protocol, as a pure object that a storage node runs. `service.py` is what a node offers to its
process. Everything outside this folder reaches a node only by messages.
"""

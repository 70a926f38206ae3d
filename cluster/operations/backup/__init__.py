"""Backup and restore of a whole cluster, to and from a folder or an object store.

Read `archive/` first, for what a backup is. `take/` writes one, `restore/` reads it into a cluster, and `upkeep/`
checks and prunes. `salvage/` is for groups that have lost their majority.
"""

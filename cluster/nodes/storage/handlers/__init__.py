"""What a storage node does with a message before its replica gets it: `writes.py`, `queries.py`, `peers.py`.

`StorageService._handling_by_kind` says which handler takes which message.
"""

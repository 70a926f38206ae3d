"""Object stores (S3, Google Cloud Storage, Azure), in which cold groups may keep their files.

Read `store.py` first: the protocol and its errors.
"""

"""Object stores (S3, Google Cloud Storage, Azure), for the cold tier, backups, export and load.

| file | subject |
|---|---|
| `address.py` | how a place in a store is named (pure) |
| `client.py`, `aws_credentials.py` | the client that all of them use: server, certificates, credentials |
| `failures.py` | its errors in plain words |
| `store.py`, `cloud.py` | what the cold tier needs of a store (pure), and its implementation |
| `guarded.py` | what a node puts around that: counters, limits, repetitions, health |
| `probe.py` | tries the rights |
| `markers.py` | the objects that name the owner of a prefix |
| `files.py`, `upload.py` | objects as files, for backups, export and load |
"""

"""Object stores (S3, Google Cloud Storage, Azure), for the cold tier, backups, export and load.

| file | subject |
|---|---|
| `address.py` | object store URLs (pure) |
| `client.py`, `aws_credentials.py` | client set-up: endpoint, certificates, credentials |
| `access.py` | compares the server, identity and encryption of two processes |
| `failures.py` | classifies the client's errors |
| `store.py`, `cloud.py` | the interface that the cold tier uses (pure), and its implementation |
| `guarded.py` | concurrency limits, hedged requests, circuit breaker, metrics |
| `probe.py` | checks the permissions |
| `markers.py` | the objects that name the owner of a prefix |
| `files.py`, `upload.py` | objects as files, for backups, export and load |
"""

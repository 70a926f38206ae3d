"""Object stores (S3, Google Cloud Storage, Azure), in which cold groups may keep their files.

Read `store.py` first: the protocol and its errors. `cloud.py` implements it, with `aws_profile.py` for credentials in
files. `guarded.py` is what a node puts around it: counters, limits, repetitions, health. `probe.py` tries the rights,
and `markers.py` reads and writes the objects that name the owner of a prefix.
"""

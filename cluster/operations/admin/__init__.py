"""Inspection of a running cluster, as scripts without I/O. The commands that run them are in `jobs/commands/`.

`tiers.py` surveys the tiers by age, with `disk_use.py`, `object_requests.py` and `costs.py`. `verify.py` compares and
repairs replicas, by the verdicts of `compare.py`, and `stored_files.py` looks for the linked files in an object store.
After damage, `lasting_losses.py` tells what holds up backups and purges, and `kept_files.py` what no erasure reaches.
"""

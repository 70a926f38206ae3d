"""TimeTier compared with MongoDB, Redis, etcd and PostgreSQL.

`run.py` measures, `rounds.py` sums up, `report.py` shows. `large/` has the workloads on a million owners.
"""

"""Observing a cluster: its status, alarms, metrics and logs.

Read `status.py` first, which collects the actors' reports. Three files interpret these reports: `alarms.py` derives the
alarms (with `task_alarms.py` and `advice.py`), `availability.py` decides which calls can be served, and `versions.py`
finds how far an upgrade has got. The types of the reports are in `cluster/base/status/`.
"""

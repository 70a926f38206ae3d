"""Observing a cluster: its status, alarms, metrics and logs.

Read `status.py` first, which collects the actors' reports. From them, `alarms.py` derives the alarms (add a new one
there), `availability.py` which calls can be served, and `versions.py` how far an upgrade is.
"""

"""Looks after finished backups: checks one (`check.py`), looks into one, and removes old ones (`prune.py`)."""

"""What a backup costs: the pause of writers, and CPU. Start with `run.py`."""

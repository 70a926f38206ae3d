"""A run of the sink with a connected store (`sink_run.py`), and the wait for one (`sink_following.py`)."""

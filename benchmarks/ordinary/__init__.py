"""The ordinary program: blocking callers, one call at a time. `run.py` takes turns between the systems of `side.py`."""

"""Finds where a timeline is stored. Read the result, `explanation.py`, first, and then the script, `explain.py`."""

"""Pairs this checkout with others, call by call: `run.py` is the command, `side.py` one cluster with its client."""

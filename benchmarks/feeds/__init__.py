"""Pairs the CPU of feeds with another checkout: `run.py` is the command, `side.py` one cluster with its client."""

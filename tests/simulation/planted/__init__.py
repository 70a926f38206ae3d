"""Bugs that the simulation must find: mostly one-line changes, each violating a rule that the store relies on.

They show that the checks can find bugs at all, and which check finds which. Some rules guard against schedules so rare
that only a directed one triggers them.

Read `planting.py` first: how a bug is written down and applied. `trials.py` makes one run with a bug, and decides
whether it counts. `search.py` replays `records.json`, and searches for what is stale or missing there. `bugs.py`
collects the other files, which are tables of bugs by subject.
"""

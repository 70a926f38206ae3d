"""The logs of a cluster's processes: text files in the folder `logs` of each machine's data folder.

Code logs through the standard `logging`. Read `lines.py` first (what a line holds, and what never), then `writer.py`
and `reader.py`. `slow_calls.py`, `node_events.py` and `topology_changes.py` find events that no other code logs.
`busiest.py` samples the timelines of calls, for the dashboard.
"""

"""How a node knows that its data folder is its own and current, and how others notice that it is not.

Read `folder_identity.py` first. Each start of a replica is a *boot* (`boot_ids.py`). A replica that has lost its data
returns as a new *incarnation*, and readers must not count the votes of the old one (`incarnations.py`).
`folder_stamp.py` tells a copy of a folder from the original.
"""

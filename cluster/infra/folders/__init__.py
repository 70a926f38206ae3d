"""How a node knows that its data folder is its own and current. Read `folder_identity.py` first.

`folder_stamp.py` tells a copy of a folder from the original, and `homes.py` on which machine a node's data are.
"""

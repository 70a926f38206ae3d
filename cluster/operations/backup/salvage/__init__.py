"""Saves what is left after a group has lost its majority.

`survivors.py` reads its last replica, and `unlinked_files.py` the cold files that this one does not know. `salvage.py`
makes a backup from them consistent. `dependents.py` does the same for a running cluster whose losses were accepted.
"""

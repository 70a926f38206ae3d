"""Takes a backup. Read `take.py` first, then `cut.py`, which takes the state of all storage groups at one instant.

`copying.py` divides the work into subtasks: buckets into parts (`bucket_reader.py`, `cut_dump.py`, `reuse.py`), and
cold files (`cold_copies.py`). `erased_names.py` and `waiting_parts.py` say what is left out. `own_folder.py` keeps
commands apart, and `held_up.py` ends a backup that waits for a lost timeline, or for a group that is down.
"""

"""Restores a backup to an empty cluster (`restore.py`), or one table into a running one (`table_restore.py`).

The subtasks (`restore_subtasks.py`) put the cold files back, and send the states of each group to its replicas
(`state_sender.py`), with links to the files that they now have (`link_rewriter.py`). `erased_since.py` has the erasures
that a backup lacks. `take_over.py` makes a cluster the one that a folder of backups belongs to.
"""

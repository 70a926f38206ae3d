"""Restores a backup to an empty cluster (`restore.py`), or one table into a running one (`table_restore.py`).

| file | subject |
|---|---|
| `restore_subtasks.py`, `restore_calls.py` | the subtasks: cold files, and the states of each group; their calls |
| `state_sender.py`, `link_rewriter.py` | send states to the replicas, with links to the files that they now have |
| `group_restore.py` | consumer groups |
| `erased_since.py` | the erasures that a backup lacks, and its restore applies |
| `take_over.py` | makes a cluster the one that a folder of backups belongs to |
"""
